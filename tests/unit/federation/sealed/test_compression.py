"""Update compression: quantization error, error feedback, and rejection of malformed input."""

import json
import tracemalloc
from collections.abc import Callable
from typing import Any

import numpy as np
import pytest
import safetensors.numpy
from hypothesis import given
from hypothesis import strategies as st

from appliance.aggregation.serialization import Arrays, serialize
from appliance.aggregation.update_validation import is_finite
from appliance.common.errors import RemoteError
from appliance.federation.sealed.compression import SCALES_TENSOR, encode, encoded_layout
from appliance.protocol.model_metadata import Encoding, ModelLayout, TensorLayout
from tests.unit.aggregation.layouts import SMALL, decode, models, random_model

FINITE = st.floats(width=32, allow_nan=False, allow_infinity=False)
WEIGHTS = st.floats(-10.0, 10.0, width=32)
LOSSY: tuple[Encoding, ...] = ("float16", "int8")
lossy = pytest.mark.parametrize("encoding", LOSSY)
BASE = random_model(0)
UPDATE = {name: array + np.float32(0.01) * random_model(1)[name] for name, array in BASE.items()}


def difference(one: Arrays, other: Arrays) -> dict[str, np.ndarray]:
    return {name: one[name].astype(np.float64) - other[name] for name in one}


def tampered_update(encoding: Encoding, change: Callable[[dict[str, Any]], object]) -> bytes:
    """Return a valid encoded update with ``change`` applied to its tensors, serialized by the safetensors library."""
    content, _ = encode(UPDATE, BASE, SMALL, encoding)
    tensors = {name: array.copy() for name, array in safetensors.numpy.load(content).items()}
    change(tensors)
    return safetensors.numpy.save(tensors)


# --- round trip ------------------------------------------------------------------------------------------------------


@given(models(FINITE), models(FINITE))
def test_float32_is_lossless_and_ignores_base_and_residual(update: Arrays, base: Arrays) -> None:
    content, new_residual = encode(update, {}, SMALL, "float32", base)
    assert content == serialize(update, SMALL)
    assert new_residual is None
    decoded = decode(content, {}, SMALL, "float32")
    assert all(decoded[name].tobytes() == update[name].tobytes() for name in update)


@lossy
@given(update=models(WEIGHTS), base=models(WEIGHTS))
def test_quantization_error_is_bounded_by_largest_delta_per_tensor(
    encoding: Encoding, update: Arrays, base: Arrays
) -> None:
    decoded = decode(encode(update, base, SMALL, encoding)[0], base, SMALL, encoding)
    expected = difference(update, base)
    for name, error in difference(decoded, update).items():
        largest = np.abs(expected[name]).max()
        bound = largest / 254 if encoding == "int8" else np.abs(expected[name]) * 2.0**-11 + largest * 2.0**-39
        assert (np.abs(error) <= bound * 1.001 + 10 * 2.0**-24 + 1e-35).all()


@pytest.mark.slow
@lossy
@given(update=models(FINITE), base=models(FINITE), residual=models(FINITE))
def test_any_finite_update_stays_finite_after_round_trip(
    encoding: Encoding, update: Arrays, base: Arrays, residual: Arrays
) -> None:
    """Covers the whole float32 range, far beyond that of float16."""
    content, new_residual = encode(update, base, SMALL, encoding, residual)
    decoded = decode(content, base, SMALL, encoding)
    assert new_residual is not None
    for name, array in decoded.items():
        assert array.dtype == np.float32
        assert array.shape == update[name].shape
        assert is_finite(array)
        assert is_finite(new_residual[name])


@lossy
def test_delta_beyond_float16_range_survives_round_trip(encoding: Encoding) -> None:
    layout = (TensorLayout("a", "F32", (3,)),)
    base, update = {"a": np.zeros(3, np.float32)}, {"a": np.array([1e6, -3e5, 0.0], np.float32)}
    decoded = decode(encode(update, base, layout, encoding)[0], base, layout, encoding)["a"]
    assert np.allclose(decoded, update["a"], atol=1e6 / 254, rtol=0)


@lossy
@given(update=models(WEIGHTS), base=models(WEIGHTS))
def test_encoding_does_not_depend_on_memory_layout(encoding: Encoding, update: Arrays, base: Arrays) -> None:
    reordered = {name: np.array(update[name], order="F") for name in reversed(update)}
    assert encode(reordered, base, SMALL, encoding)[0] == encode(update, base, SMALL, encoding)[0]


@pytest.mark.slow
@lossy
@given(update=models(FINITE), base=models(FINITE))
def test_encoded_length_depends_only_on_encoding_and_layout(encoding: Encoding, update: Arrays, base: Arrays) -> None:
    zeros = {name: np.zeros_like(array) for name, array in base.items()}
    assert len(encode(update, base, SMALL, encoding)[0]) == len(encode(zeros, zeros, SMALL, encoding)[0])


@lossy
def test_unchanged_model_and_empty_tensor_are_lossless(encoding: Encoding) -> None:
    layout: ModelLayout = (*SMALL, TensorLayout("z", "F32", (0, 4)))
    base = BASE | {"z": np.empty((0, 4), np.float32)}
    content, new_residual = encode(base, base, layout, encoding)
    assert new_residual is not None
    assert not any(array.any() for array in new_residual.values())
    decoded = decode(content, base, layout, encoding)
    assert all(decoded[name].tobytes() == base[name].tobytes() for name in base)


@lossy
def test_delta_too_small_to_scale_stays_in_residual(encoding: Encoding) -> None:
    layout = (TensorLayout("a", "F32", (2,)),)
    zero, tiny = {"a": np.zeros(2, np.float32)}, {"a": np.array([1e-38, -1e-40], np.float32)}
    content, new_residual = encode(tiny, zero, layout, encoding)
    assert not decode(content, zero, layout, encoding)["a"].any()
    assert new_residual is not None
    assert (new_residual["a"] == tiny["a"]).all()


@lossy
def test_tensor_longer_than_one_chunk_survives_round_trip(encoding: Encoding) -> None:
    layout = (TensorLayout("a", "F32", (3, 40_001)),)
    rng = np.random.default_rng(0)
    base = {"a": rng.standard_normal((3, 40_001)).astype(np.float32)}
    update = {"a": base["a"] + rng.uniform(-1, 1, (3, 40_001)).astype(np.float32)}
    decoded = decode(encode(update, base, layout, encoding)[0], base, layout, encoding)["a"]
    assert np.abs(decoded - update["a"]).max() <= 1.001 / 254


@pytest.mark.parametrize("encoding", LOSSY)
def test_encode_raises_value_error_for_mismatched_layout(encoding: Encoding) -> None:
    for update, base, residual in (
        (UPDATE | {"scale": np.zeros(1, np.float32)}, BASE, None),
        (UPDATE, BASE | {"scale": np.zeros(1, np.float32)}, None),
        (UPDATE, BASE, BASE | {"scale": np.zeros(1, np.float32)}),
    ):
        with pytest.raises(ValueError, match=r"shape|layout"):
            encode(update, base, SMALL, encoding, residual)
    with pytest.raises(ValueError, match="only F32"):
        encode(UPDATE, BASE, (TensorLayout("a.bias", "F64", (3,)),), encoding)


# --- error feedback --------------------------------------------------------------------------------------------------


@pytest.mark.slow
@lossy
@given(updates=st.lists(models(WEIGHTS), min_size=1, max_size=8), base=models(WEIGHTS))
def test_error_feedback_preserves_sum_of_deltas(encoding: Encoding, updates: list[Arrays], base: Arrays) -> None:
    """The decoded deltas plus the last residual equal the sum of the true deltas."""
    expected = {name: np.zeros(array.shape) for name, array in base.items()}
    received = {name: np.zeros(array.shape) for name, array in base.items()}
    residual: Arrays | None = None
    for update in updates:
        content, residual = encode(update, base, SMALL, encoding, residual)
        for name, delta in difference(decode(content, base, SMALL, encoding), base).items():
            received[name] += delta
            expected[name] += update[name].astype(np.float64) - base[name]
    assert residual is not None
    for name in base:
        assert np.allclose(received[name] + residual[name], expected[name], atol=1e-5, rtol=0)


def test_error_feedback_transmits_deltas_below_quantization_step() -> None:
    """Without feedback, a small delta next to a large one is always rounded to zero."""
    layout = (TensorLayout("a", "F32", (2,)),)
    base, update = {"a": np.zeros(2, np.float32)}, {"a": np.array([1.0, 0.001], np.float32)}
    with_feedback, without = 0.0, 0.0
    residual: Arrays | None = None
    for _ in range(100):
        content, residual = encode(update, base, layout, "int8", residual)
        with_feedback += float(decode(content, base, layout, "int8")["a"][1])
        without += float(decode(encode(update, base, layout, "int8")[0], base, layout, "int8")["a"][1])
    assert without == 0.0
    assert with_feedback == pytest.approx(0.1, abs=1 / 127)


@pytest.mark.slow
@lossy
@given(updates=st.lists(models(WEIGHTS), min_size=2, max_size=20), base=models(WEIGHTS))
def test_residual_stays_bounded_over_rounds(encoding: Encoding, updates: list[Arrays], base: Arrays) -> None:
    residual: Arrays | None = None
    for update in updates:
        _, residual = encode(update, base, SMALL, encoding, residual)
        assert residual is not None
        # Half a quantization step for the largest delta (20) plus the residual added to it.
        assert all(np.abs(array).max() <= 20 / 253 + 1e-5 for array in residual.values())


# --- malformed input -------------------------------------------------------------------------------------------------


def set_scale(value: float) -> Callable[[dict[str, Any]], object]:
    return lambda tensors: tensors[SCALES_TENSOR].put(1, value)


@pytest.mark.parametrize(
    ("encoding", "change", "reason"),
    [
        ("int8", set_scale(np.nan), r"scale .*not finite"),
        ("int8", set_scale(np.inf), r"scale .*not finite"),
        ("float16", set_scale(-1.0), r"scale .*not finite"),
        ("int8", lambda tensors: tensors["a.bias"].put(2, -128), r"a.bias .*beyond 127"),
        ("float16", lambda tensors: tensors["scale"].fill(np.nan), r"scale .*beyond 32768"),
        ("float16", lambda tensors: tensors["a.weight"].put(5, np.inf), r"a.weight .*beyond"),
        ("float16", lambda tensors: tensors["a.weight"].put(5, -40_000), r"a.weight .*beyond"),
        ("int8", lambda tensors: tensors.pop("scale"), "lacks the tensor scale"),
        ("int8", lambda tensors: tensors.pop(SCALES_TENSOR), f"lacks the tensor {SCALES_TENSOR}"),
        ("int8", lambda tensors: tensors.update(more=np.zeros(1, np.int8)), "5 tensors, and 4"),
        ("int8", lambda tensors: tensors.update(scale=np.zeros((), np.uint8)), r"scale .*type I8"),
        ("int8", lambda tensors: tensors.update(scale=np.zeros((), np.float32)), r"scale .*type I8"),
        ("float16", lambda tensors: tensors.update(scale=np.zeros((), np.int8)), r"scale .*type F16"),
        ("int8", lambda tensors: tensors.update({SCALES_TENSOR: np.zeros(3, np.float64)}), "type F32"),
        ("int8", lambda tensors: tensors.update({SCALES_TENSOR: np.zeros(2, np.float32)}), r"is not of shape \[3\]"),
        ("int8", lambda tensors: tensors.update(scale=np.zeros((1,), np.int8)), r"scale .*shape \[\]"),
    ],
)
def test_decode_rejects_malformed_update_with_reason(
    encoding: Encoding, change: Callable[[dict[str, Any]], object], reason: str
) -> None:
    with pytest.raises(RemoteError, match=reason):
        decode(tampered_update(encoding, change), BASE, SMALL, encoding)


@pytest.mark.parametrize("sent", ["float32", "float16", "int8"])
@pytest.mark.parametrize("expected", ["float32", "float16", "int8"])
def test_decode_rejects_update_in_different_encoding(sent: Encoding, expected: Encoding) -> None:
    content, _ = encode(UPDATE, BASE, SMALL, sent)
    if sent == expected:
        decode(content, BASE, SMALL, expected)
        return
    with pytest.raises(RemoteError):
        decode(content, BASE, SMALL, expected)


@lossy
def test_decoded_value_beyond_float32_range_is_clamped(encoding: Encoding) -> None:
    largest = np.finfo(np.float32).max
    base = {name: np.full_like(array, largest) for name, array in BASE.items()}

    def change(tensors: dict[str, Any]) -> None:
        tensors[SCALES_TENSOR].fill(largest)
        tensors["a.bias"].fill(127)

    decoded = decode(tampered_update(encoding, change), base, SMALL, encoding)
    assert (decoded["a.bias"] == largest).all()


@lossy
def test_decode_rejects_truncated_or_extended_update(encoding: Encoding) -> None:
    content, _ = encode(UPDATE, BASE, SMALL, encoding)
    for length in range(len(content)):
        with pytest.raises(RemoteError):
            decode(content[:length], BASE, SMALL, encoding)
    with pytest.raises(RemoteError):
        decode(content + b"\0", BASE, SMALL, encoding)


@lossy
@given(index=st.integers(0, 400), change=st.integers(1, 255))
def test_corrupted_byte_is_rejected_or_decodes_to_finite_model(encoding: Encoding, index: int, change: int) -> None:
    content = bytearray(encode(UPDATE, BASE, SMALL, encoding)[0])
    content[index % len(content)] ^= change
    try:
        decoded = decode(bytes(content), BASE, SMALL, encoding)
    except RemoteError:
        return
    assert all(is_finite(array) for array in decoded.values())


@lossy
@given(content=st.binary(max_size=300))
def test_random_bytes_raise_only_remote_error(encoding: Encoding, content: bytes) -> None:
    with pytest.raises(RemoteError):
        decode(content, BASE, SMALL, encoding)


@lossy
def test_decode_memory_is_bounded_by_layout_for_malicious_input(encoding: Encoding) -> None:
    layout = (TensorLayout("a", "F32", (1000, 1000)),)
    base = {"a": np.zeros((1000, 1000), np.float32)}
    valid, _ = encode(base, base, layout, encoding)
    header = json.dumps({"a": {"dtype": "I8", "shape": [2**40], "data_offsets": [0, 2**40]}}).encode()
    oversized = len(header).to_bytes(8, "little") + header
    corrupted_tail = bytearray(valid)
    corrupted_tail[-2:] = b"\xff\x80" if encoding == "int8" else b"\x00\x7e"
    for content, max_bytes in ((valid, 4_000_000 + 2**20), (oversized, 2**16), (bytes(corrupted_tail), 2**16)):
        tracemalloc.start()
        try:
            decode(content, base, layout, encoding)
        except RemoteError:
            assert content is not valid
        finally:
            peak = tracemalloc.get_traced_memory()[1]
            tracemalloc.stop()
        assert peak <= max_bytes


def test_encoded_layout_is_sorted_and_includes_scales() -> None:
    assert encoded_layout(SMALL, "float32") == SMALL
    assert encoded_layout(SMALL, "int8") == (
        TensorLayout(SCALES_TENSOR, "F32", (3,)),
        TensorLayout("a.bias", "I8", (3,)),
        TensorLayout("a.weight", "I8", (3, 2)),
        TensorLayout("scale", "I8", ()),
    )
