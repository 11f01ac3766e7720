"""Model serialization matches the safetensors library, and parsing rejects everything but a valid model."""

import json
from collections.abc import Callable

import numpy as np
import pytest
import safetensors.numpy
from hypothesis import given
from hypothesis import strategies as st
from safetensors import SafetensorError

from appliance.aggregation.serialization import MAX_METADATA_BYTES, parse, read_metadata, serialize
from appliance.common.errors import RemoteError
from appliance.protocol.model_metadata import TensorLayout
from tests.unit.aggregation.layouts import SMALL, models, random_model

FLOATS = st.floats(width=32)
VALID = serialize(random_model(0), SMALL)
LONG_HEADER = MAX_METADATA_BYTES + 8008


def with_header(change: Callable[[dict[str, dict[str, object]]], object], tail: bytes = b"") -> bytes:
    """Return the valid model with a modified, unpadded header; the library allows any header length."""
    length = int.from_bytes(VALID[:8], "little")
    header = json.loads(VALID[8 : 8 + length])
    change(header)
    text = json.dumps(header).encode()
    return len(text).to_bytes(8, "little") + text + VALID[8 + length :] + tail


@given(models(FLOATS))
def test_serialize_and_parse_round_trip(model: dict[str, np.ndarray]) -> None:
    parsed = parse(serialize(model, SMALL), SMALL)
    assert parsed.keys() == model.keys()
    assert all(parsed[name].tobytes() == model[name].tobytes() for name in model)
    assert all(parsed[name].shape == model[name].shape for name in model)


@given(models(FLOATS))
def test_serialize_matches_safetensors_library(model: dict[str, np.ndarray]) -> None:
    assert serialize(model, SMALL) == safetensors.numpy.save(model)


def test_serialize_is_independent_of_array_order_and_strides() -> None:
    model = random_model(1)
    reordered = {name: np.array(model[name], order="F") for name in reversed(model)}
    assert serialize(reordered, SMALL) == serialize(model, SMALL)


def test_parse_returns_read_only_views_without_copying() -> None:
    parsed = parse(memoryview(VALID), SMALL)
    assert all(np.shares_memory(array, np.frombuffer(VALID, np.uint8)) for array in parsed.values())
    assert not any(array.flags.writeable for array in parsed.values())


@pytest.mark.parametrize(
    "wrong", [{}, random_model(0) | {"a.bias": np.zeros(3)}, random_model(0) | {"a.bias": np.zeros(2, np.float32)}]
)
def test_serialize_rejects_arrays_that_do_not_match_layout(wrong: dict[str, np.ndarray]) -> None:
    with pytest.raises(ValueError, match="layout"):
        serialize(wrong, SMALL)


def test_parse_accepts_metadata_and_reordered_tensors() -> None:
    def change(header: dict[str, dict[str, object]]) -> None:
        header["__metadata__"] = {"format": "pt"}
        header["a.bias"] = header.pop("a.bias")

    assert parse(with_header(change), SMALL)["a.bias"].tobytes() == random_model(0)["a.bias"].tobytes()


@pytest.mark.parametrize(
    ("content", "reason"),
    [
        (b"", "length is wrong"),
        (b"garbage", "length is wrong"),
        (b"\xff" * 64, "length is wrong"),
        ((2**40).to_bytes(8, "little") + b"{}", "length is wrong"),
        ((4).to_bytes(8, "little") + b"nope" * 9, "can't be read"),
        ((2).to_bytes(8, "little") + b"{}", "lacks the tensor a.bias"),
        pytest.param(LONG_HEADER.to_bytes(8, "little") + b" " * LONG_HEADER, "length is wrong", id="long header"),
        (VALID[:-1], "truncated"),
        (VALID + b"\0", "bytes after"),
        (with_header(lambda header: header.pop("scale")), "lacks the tensor scale"),
        (with_header(lambda header: header.update(more=header["scale"])), "4 tensors, and 3"),
        (with_header(lambda header: header["scale"].update(dtype="F64")), r"scale .*type F32"),
        (with_header(lambda header: header["scale"].update(shape=[1])), r"scale .*shape \[\]"),
        (with_header(lambda header: header["scale"].update(shape=[-1])), "can't be read"),
        (with_header(lambda header: header["scale"].update(data_offsets=[0, 4])), r"overlap .*gap"),
        (
            with_header(lambda header: header["scale"].update(data_offsets=[40, 44]), b"\0" * 4),
            r"overlap .*gap",
        ),
        (with_header(lambda header: header["scale"].update(data_offsets=[36, 44]), b"\0" * 4), "match its shape"),
        (with_header(lambda header: header["scale"].update(data_offsets=[40, 36])), "match its shape"),
    ],
)
def test_parse_rejects_malformed_model_with_reason(content: bytes, reason: str) -> None:
    with pytest.raises(RemoteError, match=reason):
        parse(content, SMALL)


@pytest.mark.slow
@pytest.mark.parametrize("length", range(len(VALID)))
def test_parse_rejects_truncated_model(length: int) -> None:
    with pytest.raises(RemoteError):
        parse(VALID[:length], SMALL)


@given(st.integers(0, len(VALID) - 1), st.integers(1, 255))
def test_corrupted_model_is_rejected_or_matches_safetensors(place: int, change: int) -> None:
    content = bytearray(VALID)
    content[place] ^= change
    try:
        ours = parse(bytes(content), SMALL)
    except RemoteError:
        return
    theirs = safetensors.numpy.load(bytes(content))
    assert {name: array.tobytes() for name, array in ours.items()} == {
        name: array.tobytes() for name, array in theirs.items()
    }


@given(st.binary(max_size=300))
def test_random_bytes_raise_only_remote_error(content: bytes) -> None:
    with pytest.raises(RemoteError):
        parse(content, SMALL)


@given(st.binary(max_size=100))
def test_parse_rejects_every_header_that_safetensors_rejects(header: bytes) -> None:
    content = len(header).to_bytes(8, "little") + header
    layout = (TensorLayout("", "F32", (0,)),)
    try:
        parse(content, layout)
    except RemoteError:
        return
    try:
        safetensors.numpy.load(content)
    except SafetensorError as error:
        pytest.fail(f"the library rejects it: {error}")


def test_metadata_that_is_not_utf_8_is_rejected() -> None:
    content = safetensors.numpy.save({"w": np.zeros(1, np.float32)}, metadata={"key": "value"})
    with pytest.raises(RemoteError):
        read_metadata(content.replace(b"value", b"v\xfflue"))
