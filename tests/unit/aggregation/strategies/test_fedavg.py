"""FedAvg equals its formula in exact arithmetic, and does not depend on the order of the updates."""

from fractions import Fraction

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from appliance.aggregation.lazy_arrays import flatten_arrays
from appliance.aggregation.serialization import Arrays, serialize
from appliance.aggregation.strategies.fedavg import FedAvg
from appliance.protocol.model_metadata import TensorLayout
from tests.unit.aggregation.layouts import SMALL, models, random_model
from tests.unit.aggregation.strategies.fedavg_helpers import WEIGHTS

UPDATES = st.lists(st.tuples(models(WEIGHTS), st.integers(1, 2**28)), min_size=1, max_size=6)


def average(updates: list[tuple[Arrays, int]]) -> Arrays:
    """Aggregate the updates with FedAvg."""
    mean = FedAvg(SMALL)
    for arrays, samples in updates:
        mean.add(flatten_arrays(arrays), samples)
    return mean.result()


def reference(updates: list[tuple[Arrays, int]]) -> Arrays:
    """McMahan et al. 2017, Algorithm 1: w = sum over k of n_k / n * w_k; the sum is exact, and rounded at the end."""
    total = sum(samples for _, samples in updates)
    result = {}
    for tensor in SMALL:
        columns = zip(*(arrays[tensor.name].reshape(-1).tolist() for arrays, _ in updates), strict=True)
        exact = [
            sum((Fraction(value) * samples for value, (_, samples) in zip(values, updates, strict=True)), Fraction(0))
            for values in columns
        ]
        mean = np.array([float(number) / total for number in exact], np.float64)
        result[tensor.name] = mean.astype(np.float32).reshape(tensor.shape)
    return result


@given(UPDATES)
def test_fedavg_matches_exact_reference_bit_for_bit(updates: list[tuple[Arrays, int]]) -> None:
    assert serialize(average(updates), SMALL) == serialize(reference(updates), SMALL)


@given(UPDATES, st.randoms(use_true_random=False))
def test_fedavg_is_independent_of_update_order(updates: list[tuple[Arrays, int]], random: object) -> None:
    shuffled = list(updates)
    random.shuffle(shuffled)  # type: ignore[attr-defined]
    assert serialize(average(shuffled), SMALL) == serialize(average(updates), SMALL)


def test_fedavg_is_order_independent_where_float64_sum_would_round() -> None:
    layout = (TensorLayout("w", "F32", (100_000,)),)
    random = np.random.default_rng(0)
    updates = [(random_model(seed, layout), int(random.integers(1, 2**29))) for seed in range(12)]
    forward, backward = FedAvg(layout), FedAvg(layout)
    for ahead, behind in zip(updates, reversed(updates), strict=True):
        forward.add(flatten_arrays(ahead[0]), ahead[1])
        backward.add(flatten_arrays(behind[0]), behind[1])
    assert serialize(forward.result(), layout) == serialize(backward.result(), layout)


@given(models(WEIGHTS), st.lists(st.integers(1, 10**6), min_size=1, max_size=5))
def test_average_of_identical_models_is_that_model(model: Arrays, counts: list[int]) -> None:
    result = average([(model, samples) for samples in counts])
    assert all(np.array_equal(result[name], model[name]) for name in model)


def test_updates_can_be_added_after_reading_result() -> None:
    mean = FedAvg(SMALL)
    mean.add(flatten_arrays(random_model(1)), 10)
    first = mean.result()
    mean.add(flatten_arrays(random_model(2)), 30)
    expected = average([(random_model(1), 10), (random_model(2), 30)])
    assert serialize(mean.result(), SMALL) == serialize(expected, SMALL)
    assert all(np.array_equal(first[name], random_model(1)[name]) for name in first)
    assert all(array.dtype == np.float32 for array in mean.result().values())


def test_fedavg_does_not_modify_input_arrays() -> None:
    model = random_model(1)
    average([(model, 7), (random_model(2), 5)])
    assert all(np.array_equal(model[name], random_model(1)[name]) for name in model)


def test_largest_floats_and_sample_counts_do_not_overflow() -> None:
    largest = {name: np.full_like(array, np.finfo(np.float32).max) for name, array in random_model(0).items()}
    result = average([(largest, 10**12), (largest, 10**12)])
    assert all(np.array_equal(result[name], largest[name]) for name in largest)


@pytest.mark.parametrize(
    "wrong",
    [
        {},
        {name: array for name, array in random_model(0).items() if name != "scale"},
        random_model(0) | {"scale": np.zeros(2, np.float32)},
    ],
)
def test_mismatched_update_is_rejected_and_leaves_sum_unchanged(wrong: Arrays) -> None:
    mean = FedAvg(SMALL)
    mean.add(flatten_arrays(random_model(1)), 1)
    with pytest.raises(ValueError, match=r"tensor \S+ is missing"):
        mean.add(flatten_arrays(wrong), 1)
    assert all(np.array_equal(array, random_model(1)[name]) for name, array in mean.result().items())


def test_fedavg_rejects_zero_samples_no_updates_and_non_float32() -> None:
    with pytest.raises(ValueError, match="has no weight"):
        FedAvg(SMALL).add(flatten_arrays(random_model(1)), 0)
    with pytest.raises(ValueError, match="no update"):
        FedAvg(SMALL).result()
    with pytest.raises(ValueError, match="only F32"):
        FedAvg((TensorLayout("steps", "I64", (1,)),))
