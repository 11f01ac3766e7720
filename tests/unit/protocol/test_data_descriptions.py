"""A peer's descriptions are bounded and printable, or are rejected."""

import msgspec
import pytest

from appliance.common.errors import RemoteError
from appliance.protocol.data_descriptions import decode_descriptions

COLUMN = {"name": "sex", "type": "category"}


def encoded(dataset="visits", column=None, **fields):
    description = {"published": "2026-01-31", "rows": 20, "columns": [COLUMN | (column or {})]}
    return msgspec.msgpack.encode({dataset: description | fields})


INVALID = {
    "empty": b"",
    "path as name": encoded("../visits"),
    "line break in name": encoded("visits\n"),
    "line break in date": encoded(published="2026-01-31\n"),
    "negative rows": encoded(rows=-1),
    "repeated column": encoded(columns=[COLUMN, COLUMN]),
    "escape sequence": encoded(column={"name": "\x1b[2J"}),
    "long name": encoded(column={"name": "x" * 201}),
    "bidirectional override": encoded(column={"values": ["\u202e"]}),
    "many values": encoded(column={"values": list(map(str, range(21)))}),
}


def test_valid_description_is_decoded():
    assert decode_descriptions(encoded())["visits"].columns[0].name == "sex"


@pytest.mark.parametrize("case", INVALID)
def test_invalid_description_is_rejected(case):
    with pytest.raises(RemoteError):
        decode_descriptions(INVALID[case])
