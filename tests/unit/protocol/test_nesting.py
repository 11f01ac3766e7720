"""Members on different versions of Python decode the same studies."""

import msgspec
import pytest

from appliance.common.errors import RemoteError
from appliance.protocol.base import decode_with
from appliance.protocol.study import Study

DECODER = msgspec.msgpack.Decoder(Study)


def _study_with_nested_option(depth):
    option = msgspec.Raw(b"\x91" * (depth - 1) + b"\x90")
    return msgspec.msgpack.encode({"name": "loans", "task": {"options": {"a": option}}})


def test_study_with_nested_options_decodes():
    assert decode_with(DECODER, _study_with_nested_option(2)).task.options == {"a": [[]]}


@pytest.mark.parametrize("depth", [100, 500, 5000, 100_000])
def test_study_with_deeply_nested_options_is_malformed(depth):
    with pytest.raises(RemoteError):
        decode_with(DECODER, _study_with_nested_option(depth))
