"""HTTP headers of mesh messages: sender and receiver agree on them, and invalid ones are rejected."""

import pytest

from appliance.cluster.mesh.headers import MessageHeaders, build_headers, parse_headers
from appliance.common.errors import RemoteError
from appliance.protocol.messages import (
    EnvelopeMessage,
    LeaderKeyAnnouncement,
    MeshMessage,
    ModelStoredAck,
    RelayedEnvelope,
    SignedStatement,
    encode,
)
from tests.unit.cluster.mesh.loopback_cluster import LoopbackCluster

KEY_ID = bytes(32)
ENVELOPE = memoryview(LoopbackCluster.envelope(b"content"))
STATEMENT = encode(LeaderKeyAnnouncement("demo", "node0", 7, KEY_ID, bytes(300)))


@pytest.mark.parametrize(
    ("message", "expected"),
    [
        (ModelStoredAck(3, 1, "sha256:" + "0" * 64), MessageHeaders("Stored")),
        (SignedStatement(STATEMENT, b"", b""), MessageHeaders("Signed", term=7)),
        (EnvelopeMessage(ENVELOPE), MessageHeaders("Sealed", key_id=KEY_ID)),
        (RelayedEnvelope(ENVELOPE), MessageHeaders("HandedOn", key_id=KEY_ID)),
    ],
)
def test_headers_round_trip_for_each_message_type(message: MeshMessage, expected: MessageHeaders) -> None:
    assert build_headers(message) == expected
    assert parse_headers({"Host": "node0", **expected.headers}) == expected
    assert parse_headers({name.upper(): value for name, value in expected.headers.items()}) == expected


@pytest.mark.parametrize(
    "headers",
    [
        {},
        {"p2pfl-type": ""},
        {"p2pfl-type": "evil\x1b[31m"},
        {"p2pfl-type": "x" * 33},
        {"p2pfl-type": "Signed", "p2pfl-term": "-1"},
        {"p2pfl-type": "Signed", "p2pfl-term": "9" * 1000},
        {"p2pfl-type": "Sealed", "p2pfl-key": "no base64"},
        {"p2pfl-type": "Sealed", "p2pfl-key": "A" * 1000},
    ],
)
def test_rejects_missing_or_invalid_headers(headers: dict[str, str]) -> None:
    with pytest.raises(RemoteError, match="invalid HTTP headers"):
        parse_headers(headers)
