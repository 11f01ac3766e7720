"""A global model holds the weights and either complete optimizer state or none. An update never holds state."""

import json

import numpy as np
import pytest
import safetensors.numpy
from hypothesis import given
from hypothesis import strategies as st

from appliance.aggregation.serialization import Arrays, has_state, parse_model, serialize, serialize_arrays, state_name
from appliance.aggregation.update_validation import parse_update
from appliance.common.errors import RemoteError
from tests.unit.aggregation.layouts import SMALL, random_model


def moment(which: str, seed: int) -> Arrays:
    return {f"aggregation.{which}/{name}": array for name, array in random_model(seed).items()}


MODELS = [
    random_model(0),
    random_model(0) | moment("first", 1),
    random_model(0) | moment("first", 1) | moment("second", 2),
]
FULL = serialize_arrays(MODELS[2])


@pytest.mark.parametrize("model", MODELS)
def test_model_with_state_round_trips_and_matches_safetensors(model: Arrays) -> None:
    content = serialize_arrays(model)
    parsed = parse_model(content, SMALL)
    assert {name: array.tobytes() for name, array in parsed.items()} == {
        name: array.tobytes() for name, array in model.items()
    }
    assert content == safetensors.numpy.save(model)


def test_model_without_state_serializes_as_plain_weights() -> None:
    assert serialize_arrays(MODELS[0]) == serialize(MODELS[0], SMALL)


def test_has_state_identifies_stored_moments() -> None:
    moments = [(), ("first",), ("first", "second")]
    detected = [[has_state(model, each, SMALL) for each in moments] for model in MODELS]  # type: ignore[arg-type]
    assert np.array_equal(detected, np.eye(3))
    assert state_name("first", "a.bias") in MODELS[1]


INVALID = {
    "no weights": moment("first", 1),
    "only the second moment": random_model(0) | moment("second", 1),
    "unknown moment": random_model(0) | moment("first", 1) | moment("third", 2),
    "unknown tensor": random_model(0) | {"more": np.zeros(3, np.float32)},
    "state of another network": random_model(0)
    | {f"aggregation.first/{name}": np.zeros(1, np.float32) for name in "abc"},
    "partial first moment": random_model(0) | dict(list(moment("first", 1).items())[:2]),
    "partial second moment": random_model(0) | moment("first", 1) | dict(list(moment("second", 1).items())[:2]),
    "state and extra tensor": MODELS[2] | {"more": np.zeros(3, np.float32)},
    "wrong shape": MODELS[1] | {"aggregation.first/a.bias": np.zeros(2, np.float32)},
    "wrong dtype": MODELS[1] | {"aggregation.first/a.bias": np.zeros(3, np.float64)},
}


@pytest.mark.parametrize("wrong", INVALID.values(), ids=INVALID)
def test_invalid_state_is_rejected(wrong: Arrays) -> None:
    with pytest.raises(RemoteError):
        parse_model(safetensors.numpy.save(wrong), SMALL)


@pytest.mark.parametrize("model", MODELS[1:])
def test_parse_update_rejects_optimizer_state(model: Arrays) -> None:
    parse_update(serialize_arrays(MODELS[0]), SMALL)
    with pytest.raises(RemoteError, match="tensors, and 3 are expected"):
        parse_update(serialize_arrays(model), SMALL)


def test_oversized_header_is_rejected_before_parsing() -> None:
    length = int.from_bytes(FULL[:8], "little")
    names = {f"aggregation.first/{number}": json.loads(FULL[8 : 8 + length])["scale"] for number in range(4000)}
    text = json.dumps(names).encode()
    with pytest.raises(RemoteError, match="header's length is wrong"):
        parse_model(len(text).to_bytes(8, "little") + text + FULL[8 + length :], SMALL)


@pytest.mark.parametrize("length", range(0, len(FULL), 7))
def test_truncated_model_with_state_is_rejected(length: int) -> None:
    with pytest.raises(RemoteError):
        parse_model(FULL[:length], SMALL)


@given(st.integers(0, len(FULL) - 1), st.integers(1, 255))
def test_corrupted_model_is_rejected_or_matches_safetensors(place: int, change: int) -> None:
    content = bytearray(FULL)
    content[place] ^= change
    try:
        ours = parse_model(bytes(content), SMALL)
    except RemoteError:
        return
    theirs = safetensors.numpy.load(bytes(content))
    assert ours.keys() == MODELS[2].keys()
    assert {name: array.tobytes() for name, array in ours.items()} == {
        name: array.tobytes() for name, array in theirs.items()
    }
