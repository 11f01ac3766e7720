"""The envelope test vectors of docs/internals/protocol.md, section 2."""

import json
from pathlib import Path
from typing import Any

import pytest

from appliance.cluster.crypto.envelope.header import parse_header
from appliance.cluster.crypto.envelope.keys import PrivateKey
from appliance.cluster.crypto.envelope.seal import open_envelope, open_under_key, seal_content, unwrap_content_key
from appliance.common.errors import RemoteError
from tests.compatibility.vectors.make_envelopes import recipient

CASES: dict[str, Any] = json.loads((Path(__file__).parents[4] / "compatibility/vectors" / "envelopes.json").read_text())
ROUND_KEY = bytes.fromhex(CASES["round_key"])
SECRET = bytes.fromhex(CASES["reply_secret"])
KEYS: dict[str, PrivateKey] = {
    "rsa": recipient(hybrid=False),
    "rsa+mlkem768": recipient(hybrid=True),
    "rsa, reply": recipient(hybrid=False, secret=SECRET),
    "rsa+mlkem768, reply": recipient(hybrid=True, secret=SECRET),
}
REWORDED = {
    "envelope: cut short in its header": "envelope: truncated header",
    "envelope: cut short, or its last chunk is empty": "envelope: truncated, or its last chunk is empty",
}
"""Maps reasons in the frozen vector file to the product's wording, where the two differ."""


def _open(case: dict[str, str]) -> bytes:
    envelope, key = bytes.fromhex(case["envelope"]), case["key"]
    return open_envelope(envelope, KEYS[key]) if key in KEYS else open_under_key(envelope, ROUND_KEY)


@pytest.mark.parametrize("case", CASES["golden"], ids=lambda case: str(case["name"]))
def test_golden_envelope_decrypts_to_payload(case: dict[str, str]) -> None:
    assert _open(case) == bytes.fromhex(case["payload"])


@pytest.mark.parametrize("case", CASES["golden"], ids=lambda case: str(case["name"]))
def test_resealing_with_same_key_and_header_reproduces_golden_envelope(case: dict[str, str]) -> None:
    envelope, payload = bytes.fromhex(case["envelope"]), bytes.fromhex(case["payload"])
    header = parse_header(envelope)
    assert (header.term, header.round) == (CASES["term"], CASES["round"])
    content_key = unwrap_content_key(header, KEYS[case["key"]]) if case["key"] in KEYS else ROUND_KEY
    assert seal_content([payload[:5], payload[5:]], content_key, header) == envelope


@pytest.mark.parametrize("case", CASES["refused"], ids=lambda case: str(case["name"]))
def test_invalid_vector_is_rejected_with_reason(case: dict[str, str]) -> None:
    with pytest.raises(RemoteError) as error:
        _open(case)
    assert error.value.reason == REWORDED.get(case["reason"], case["reason"])
