"""Each robust strategy matches a naive reference implementation, and tolerates the stated number of attackers."""

from collections.abc import Sequence

import numpy as np
import pytest
from hypothesis import assume, given
from hypothesis import strategies as st
from numpy.typing import NDArray

from appliance.aggregation.lazy_arrays import flatten_arrays
from appliance.aggregation.serialization import Arrays
from appliance.aggregation.strategies.factory import create_strategy
from appliance.protocol.model_metadata import MAX_SAMPLES, ModelLayout, TensorLayout
from appliance.protocol.settings import Aggregation
from tests.unit.aggregation.layouts import models, random_model
from tests.unit.aggregation.strategies.strategies_helpers import FINITE, ROBUST, Updates, aggregate

Matrix = NDArray[np.float64]
"""One model in each row."""

LARGE: ModelLayout = (TensorLayout("a", "F32", (300, 1001)), TensorLayout("b", "F32", (33_000,)))
"""A layout that spans several chunks, with a partial last chunk."""

WEIGHTS = st.floats(-100, 100, width=32)
INTEGERS = st.integers(-10_000, 10_000).map(float)
"""Integer values, for which all distances are exact."""
LARGEST = float(np.finfo(np.float32).max)
OUTLIERS = st.builds(lambda value, sign: value * sign, st.floats(1024, LARGEST, width=32), st.sampled_from([1.0, -1.0]))
MALICIOUS = st.lists(st.tuples(models(FINITE), st.integers(1, MAX_SAMPLES)), min_size=2, max_size=2)

pytestmark = pytest.mark.slow


def to_matrix(models: Sequence[Arrays]) -> Matrix:
    rows = [np.concatenate([model[name].reshape(-1) for name in sorted(model)]) for model in models]
    return np.stack(rows).astype(np.float64)


def reference(name: str, updates: Updates, attackers: int, base: Arrays) -> Matrix:
    """Compute the strategy from its definition, with NumPy in float64."""
    values, samples = to_matrix([arrays for arrays, _ in updates]), np.array([count for _, count in updates])
    match name:
        case "median":
            return np.asarray(np.median(values, axis=0))
        case "trimmed-mean":
            return np.asarray(np.sort(values, axis=0)[attackers : len(values) - attackers].mean(axis=0))
        case "krum":
            scores, selected = krum_scores(values, attackers), len(values) - attackers - 2
            return np.asarray(values[np.argsort(scores, kind="stable")[:selected]].mean(axis=0))
        case _:
            start = to_matrix([base])[0]
            norms = np.linalg.norm(values - start, axis=1)
            scale = np.minimum(1.0, np.sort(norms)[(len(norms) - 1) // 2] / np.maximum(norms, 1e-300))
            clipped = start + (values - start) * scale[:, None]
            max_weight = np.sort(samples)[(len(samples) - 1) // 2]
            return np.asarray(np.average(clipped, axis=0, weights=np.minimum(samples, max_weight)))


def krum_scores(values: Matrix, attackers: int) -> Matrix:
    distances = np.square(values[:, None] - values[None]).sum(axis=2)
    return np.asarray(np.sort(distances, axis=1)[:, 1 : len(values) - attackers - 1].sum(axis=1))


def is_close(aggregated: Arrays, expected: Matrix, largest: float) -> bool:
    """Return whether the result is as expected, within float32 rounding at the magnitude of the largest input."""
    return bool(np.allclose(to_matrix([aggregated])[0], expected, rtol=1e-6, atol=1e-6 * largest))


@given(
    name=st.sampled_from(["median", "trimmed-mean", "norm-clipping"]),
    updates=st.lists(st.tuples(models(WEIGHTS), st.integers(1, 10**6)), min_size=5, max_size=9),
    attackers=st.integers(1, 2),
    base=models(WEIGHTS),
)
def test_robust_strategy_matches_reference(name: str, updates: Updates, attackers: int, base: Arrays) -> None:
    aggregated = aggregate(name, updates, attackers, base)
    largest = float(np.abs(to_matrix([base, *(arrays for arrays, _ in updates)])).max())
    assert is_close(aggregated, reference(name, updates, attackers, base), largest)


@given(
    updates=st.lists(st.tuples(models(INTEGERS), st.integers(1, 10**6)), min_size=7, max_size=9),
    attackers=st.integers(1, 2),
)
def test_krum_averages_updates_with_lowest_scores(updates: Updates, attackers: int) -> None:
    values = to_matrix([arrays for arrays, _ in updates])
    scores, selected = np.sort(krum_scores(values, attackers)), len(updates) - attackers - 2
    assume(scores[selected - 1] < scores[selected])  # with a tie, the selection is undefined
    expected = reference("krum", updates, attackers, {})
    assert is_close(aggregate("krum", updates, attackers), expected, float(np.abs(values).max()))


@pytest.mark.parametrize("name", ROBUST)
@pytest.mark.parametrize("count", [5, 6])
def test_robust_strategy_matches_reference_on_multi_chunk_model(name: str, count: int) -> None:
    updates, base = [(random_model(seed, LARGE), 10 * seed) for seed in range(1, count + 1)], random_model(0, LARGE)
    aggregated = create_strategy(Aggregation(name), LARGE, lambda: base)  # type: ignore[arg-type]
    for arrays, samples in updates:
        aggregated.add(flatten_arrays(arrays), samples)
    assert is_close(aggregated.result(), reference(name, updates, 1, base), 5.0)


@given(
    name=st.sampled_from(["median", "trimmed-mean"]),
    attackers=st.integers(1, 3),
    data=st.data(),
)
def test_median_and_trimmed_mean_stay_in_honest_range_under_attack(
    name: str, attackers: int, data: st.DataObject
) -> None:
    honest = data.draw(st.lists(models(FINITE), min_size=attackers + 1, max_size=attackers + 4))
    hostile = data.draw(st.lists(models(FINITE), min_size=attackers, max_size=attackers))
    aggregated = to_matrix([aggregate(name, [(arrays, 1) for arrays in honest + hostile], attackers)])[0]
    assert (aggregated >= to_matrix(honest).min(axis=0)).all()
    assert (aggregated <= to_matrix(honest).max(axis=0)).all()


@given(attackers=st.integers(1, 3), seed=st.integers(0, 1000), agree=st.booleans(), data=st.data())
def test_krum_excludes_outliers_even_if_they_collude(
    attackers: int, seed: int, agree: bool, data: st.DataObject
) -> None:
    honest = [random_model(seed + number) for number in range(attackers + 3)]
    hostile = data.draw(st.lists(models(OUTLIERS), min_size=attackers, max_size=attackers))
    if agree:
        hostile = hostile[:1] * attackers
    aggregated = to_matrix([aggregate("krum", [(arrays, MAX_SAMPLES) for arrays in hostile + honest], attackers)])[0]
    assert (aggregated >= to_matrix(honest).min(axis=0)).all()
    assert (aggregated <= to_matrix(honest).max(axis=0)).all()


@given(hostile=MALICIOUS, seed=st.integers(0, 1000), more=st.integers(0, 3))
def test_norm_clipping_bounds_step_by_largest_honest_norm(hostile: Updates, seed: int, more: int) -> None:
    base = random_model(seed)
    honest = [{name: base[name] + random_model(seed + i)[name] for name in base} for i in range(1, 4 + more)]
    start = to_matrix([base])[0]
    furthest = float(np.linalg.norm(to_matrix(honest) - start, axis=1).max())
    updates = [(arrays, 100 * number) for number, arrays in enumerate(honest, start=1)]
    aggregated = to_matrix([aggregate("norm-clipping", updates + hostile, 2, base)])[0]
    assert np.linalg.norm(aggregated - start) <= furthest * (1 + 1e-5)


@given(hostile=MALICIOUS, base=models(FINITE))
def test_norm_clipping_keeps_base_when_honest_deltas_are_zero(hostile: Updates, base: Arrays) -> None:
    aggregated = aggregate("norm-clipping", [*[(base, 100)] * 3, *hostile], 2, base)
    assert all(np.array_equal(aggregated[name], base[name]) for name in base)


def test_norm_clipping_caps_attacker_weight_at_median_sample_count() -> None:
    base = {name: np.zeros_like(array) for name, array in random_model(0).items()}
    step = {name: np.ones_like(array) for name, array in base.items()}
    hostile = {name: np.full_like(array, -1e30) for name, array in base.items()}
    equal = aggregate("norm-clipping", [(step, 100)] * 4 + [(hostile, MAX_SAMPLES)], 1, base)
    assert np.allclose(to_matrix([equal]), (4 - 1) / 5), "with five equal shards, the attacker's weight is one fifth"
    skewed = aggregate(
        "norm-clipping", [(step, 1), (step, 1), (step, 100), (step, 100), (hostile, MAX_SAMPLES)], 1, base
    )
    assert np.allclose(to_matrix([skewed]), (202 - 100) / 302), "the attacker's weight is at most one third"


@pytest.mark.parametrize("name", ["mean", *ROBUST])
def test_sign_flipping_attack_reverses_only_fedavg(name: str) -> None:
    base, direction = random_model(0), random_model(1)
    honest = [{key: base[key] + direction[key] + 0.1 * random_model(seed)[key] for key in base} for seed in range(2, 6)]
    flipped = {key: base[key] - 10 * direction[key] for key in base}
    aggregated = aggregate(name, [(arrays, 100) for arrays in [*honest, flipped]], 1, base)
    forward = float(
        (to_matrix([aggregated]) - to_matrix([base]))[0]
        @ to_matrix([direction])[0]
        / (to_matrix([direction]) ** 2).sum()
    )
    assert forward < -1 if name == "mean" else 0.5 < forward < 1.2


@pytest.mark.parametrize("name", ["median", "trimmed-mean", "norm-clipping"])
def test_largest_floats_aggregate_to_finite_model(name: str) -> None:
    largest = {key: np.full_like(array, LARGEST) for key, array in random_model(0).items()}
    lowest = {key: -array for key, array in largest.items()}
    for updates in ([largest] * 4, [largest, largest, lowest, lowest]):
        aggregated = aggregate(name, [(arrays, MAX_SAMPLES) for arrays in updates], 1, lowest)
        assert np.isfinite(to_matrix([aggregated])).all()
