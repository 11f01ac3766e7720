"""Properties of every aggregation strategy, for any finite weights and sample counts."""

import itertools

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from appliance.aggregation.lazy_arrays import flatten_arrays
from appliance.aggregation.serialization import Arrays, parse_model, serialize, serialize_arrays
from appliance.aggregation.strategies.factory import create_strategy
from appliance.aggregation.update_validation import check_samples, is_finite, parse_update
from appliance.protocol.model_metadata import MAX_SAMPLES, TensorLayout
from appliance.protocol.settings import Aggregation
from appliance.protocol.strategies import SERVER_OPTIMIZERS
from tests.unit.aggregation.layouts import SMALL, models, random_model
from tests.unit.aggregation.strategies.strategies_helpers import (
    FINITE,
    NAMES,
    ROBUST,
    Updates,
    aggregate,
    make_strategy,
)

COUNTS = st.integers(1, MAX_SAMPLES)


def min_updates(name: str, attackers: int = 1) -> int:
    return Aggregation(name, attackers).min_updates  # type: ignore[arg-type]


def test_every_configurable_strategy_name_has_implementation() -> None:
    assert [type(make_strategy(name)).__name__ for name in NAMES] == [
        "FedAvg",
        "Median",
        "TrimmedMean",
        "Krum",
        "NormClipping",
        "FedAvgM",
        "FedAdam",
        "FedYogi",
    ]
    assert [min_updates(name, 2) for name in NAMES] == [1, 5, 5, 7, 5, 1, 1, 1]


@pytest.mark.slow
@pytest.mark.parametrize("name", NAMES)
@given(updates=st.lists(st.tuples(models(FINITE), COUNTS), min_size=5, max_size=8), base=models(FINITE))
def test_valid_updates_aggregate_to_valid_model(name: str, updates: Updates, base: Arrays) -> None:
    """Includes the largest floats, denormals and negative zeros, with any counts: no infinity, NaN or warning."""
    for arrays, samples in updates:
        check_samples(samples)
        parse_update(serialize(arrays, SMALL), SMALL)
    aggregated = aggregate(name, updates, base=base)
    assert all(is_finite(array) for array in aggregated.values())
    parse_model(serialize_arrays(aggregated), SMALL)
    parse_update(serialize({tensor.name: aggregated[tensor.name] for tensor in SMALL}, SMALL), SMALL)


@pytest.mark.slow
@pytest.mark.parametrize("name", ROBUST)
@given(
    updates=st.lists(st.tuples(models(FINITE), COUNTS), min_size=5, max_size=8),
    base=models(FINITE),
    random=st.randoms(use_true_random=False),
)
def test_robust_strategy_is_independent_of_update_order(
    name: str, updates: Updates, base: Arrays, random: object
) -> None:
    shuffled = list(updates)
    random.shuffle(shuffled)  # type: ignore[attr-defined]
    assert serialize(aggregate(name, shuffled, base=base), SMALL) == serialize(
        aggregate(name, updates, base=base), SMALL
    )


@pytest.mark.parametrize("name", NAMES)
def test_result_is_order_independent_with_signed_zeros(name: str) -> None:
    zeros = [
        ({name: np.full_like(a, sign) for name, a in random_model(0).items()}, 10) for sign in (0.0, 0.0, -0.0, -0.0, 1)
    ]
    aggregated = {serialize_arrays(aggregate(name, list(order))) for order in itertools.permutations(zeros)}
    assert len(aggregated) == 1


def test_krum_is_order_independent_with_tied_scores() -> None:
    steps = [({name: np.full_like(a, step) for name, a in random_model(0).items()}, 10) for step in range(5)]
    aggregated = {serialize(aggregate("krum", list(order)), SMALL) for order in itertools.permutations(steps)}
    assert len(aggregated) == 1, "1, 2 and 3 have equal scores, and two of them are selected"


@pytest.mark.slow
@pytest.mark.parametrize("name", ["mean", *ROBUST])
@given(model=models(FINITE), counts=st.lists(COUNTS, min_size=5, max_size=7), base=models(FINITE))
def test_identical_updates_aggregate_to_that_update(name: str, model: Arrays, counts: list[int], base: Arrays) -> None:
    aggregated = aggregate(name, [(model, samples) for samples in counts], base=base)
    assert all(np.array_equal(aggregated[key], model[key]) for key in model)


@pytest.mark.parametrize("name", ["median", "trimmed-mean", "krum"])
def test_unweighted_strategy_ignores_sample_counts(name: str) -> None:
    honest = [(random_model(seed), 10) for seed in range(5)]
    inflated = [(random_model(0), MAX_SAMPLES), *honest[1:]]
    assert serialize(aggregate(name, inflated), SMALL) == serialize(aggregate(name, honest), SMALL)


@pytest.mark.parametrize("name", NAMES)
def test_strategy_leaves_inputs_unchanged_and_rejects_invalid_updates(name: str) -> None:
    updates = [(random_model(seed), 10) for seed in range(5)]
    aggregated = make_strategy(name)
    for arrays, samples in updates:
        aggregated.add(flatten_arrays(arrays), samples)
    for wrong in ({}, random_model(9) | {"scale": np.zeros(2, np.float32)}):
        with pytest.raises(ValueError, match=r"tensor \S+ is missing"):
            aggregated.add(flatten_arrays(wrong), 10)
    with pytest.raises(ValueError, match="has no weight"):
        aggregated.add(flatten_arrays(random_model(9)), 0)
    before = serialize_arrays(aggregated.result())
    assert before == serialize_arrays(aggregated.result())
    for seed, (arrays, _) in enumerate(updates):
        assert serialize(arrays, SMALL) == serialize(random_model(seed), SMALL)


@pytest.mark.parametrize("name", NAMES)
@pytest.mark.parametrize("attackers", [1, 2])
def test_result_raises_with_too_few_updates(name: str, attackers: int) -> None:
    enough = [(random_model(seed), 10) for seed in range(min_updates(name, attackers))]
    aggregate(name, enough, attackers)
    with pytest.raises(ValueError, match=r"no update|strategy needs"):
        aggregate(name, enough[1:], attackers)


@pytest.mark.parametrize("name", NAMES)
def test_strategy_rejects_non_float32_layout(name: str) -> None:
    with pytest.raises(ValueError, match="only F32"):
        create_strategy(Aggregation(name), (TensorLayout("steps", "I64", (1,)),), dict)  # type: ignore[arg-type]


@pytest.mark.parametrize("name", NAMES)
def test_strategy_rejects_tensor_names_reserved_for_optimizer_state(name: str) -> None:
    with pytest.raises(ValueError, match=r"aggregation\. is reserved"):
        create_strategy(Aggregation(name), (TensorLayout("aggregation.first/w", "F32", (1,)),), dict)  # type: ignore[arg-type]


@pytest.mark.parametrize("name", NAMES)
def test_only_strategies_that_need_base_model_load_it(name: str) -> None:
    loaded_by: list[str] = []

    def base() -> Arrays:
        loaded_by.append(name)
        return random_model(0)

    create_strategy(Aggregation(name), SMALL, base)  # type: ignore[arg-type]
    assert loaded_by == ([name] if name in ("norm-clipping", *SERVER_OPTIMIZERS) else [])


def test_norm_clipping_ignores_optimizer_state_in_base_model() -> None:
    updates = [(random_model(seed), 10) for seed in range(1, 4)]
    with_state = aggregate("fedadam", [(random_model(9), 10)])
    stateless = {tensor.name: with_state[tensor.name] for tensor in SMALL}
    expected = serialize(aggregate("norm-clipping", updates, base=stateless), SMALL)
    assert serialize(aggregate("norm-clipping", updates, base=with_state), SMALL) == expected
