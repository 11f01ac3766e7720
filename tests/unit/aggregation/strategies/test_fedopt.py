"""The server optimizers match their papers' formulas over several rounds. Their state is stored in the model."""

from dataclasses import dataclass, field

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from numpy.typing import NDArray

from appliance.aggregation.lazy_arrays import flatten_arrays
from appliance.aggregation.serialization import Arrays, parse_model, serialize_arrays, state_name
from appliance.aggregation.strategies.factory import create_strategy
from appliance.aggregation.update_validation import is_finite
from appliance.protocol.model_metadata import MAX_SAMPLES, ModelLayout, TensorLayout
from appliance.protocol.settings import Aggregation
from appliance.protocol.strategies import SERVER_OPTIMIZERS
from tests.unit.aggregation.layouts import SMALL, models, random_model
from tests.unit.aggregation.strategies.fedavg_helpers import WEIGHTS
from tests.unit.aggregation.strategies.strategies_helpers import FINITE, Updates

pytestmark = pytest.mark.slow

LARGE: ModelLayout = (TensorLayout("a", "F32", (300, 1001)), TensorLayout("b", "F32", (33_000,)))
"""A layout that spans several chunks, with a partial last chunk."""
LARGEST = float(np.finfo(np.float32).max)
ADAPTIVE = ("fedadam", "fedyogi")


def settings(name: str, **numbers: float) -> Aggregation:
    return Aggregation(name, **numbers)  # type: ignore[arg-type]


def one_round(config: Aggregation, base: bytes, updates: Updates, layout: ModelLayout = SMALL) -> bytes:
    """Run one round as an aggregator whose only knowledge of earlier rounds is the serialized base model."""
    strategy = create_strategy(config, layout, lambda: parse_model(base, layout))
    for arrays, samples in updates:
        strategy.add(flatten_arrays(arrays), samples)
    return serialize_arrays(strategy.result())


@dataclass
class Reference:
    """The papers' formulas in float64 for one tensor, with the optimizer state in memory."""

    settings: Aggregation
    model: NDArray[np.float64]
    first: NDArray[np.float64] = field(init=False)
    second: NDArray[np.float64] = field(init=False)

    def __post_init__(self) -> None:
        self.first = np.zeros_like(self.model)
        self.second = np.full_like(self.model, self.settings.tau**2)

    def round(self, values: list[NDArray[np.float32]], samples: list[int]) -> None:
        updates = np.stack(values).astype(np.float64)
        change = np.average(updates - self.model, axis=0, weights=samples)
        beta1, beta2 = self.settings.momentum, self.settings.second_momentum
        if self.settings.strategy == "fedavgm":
            # Hsu et al. 2019, FedAvgM: v = beta v + change, w = w + v; here times a server learning rate.
            self.first = beta1 * self.first + change
            self.model = self.model + self.settings.effective_server_learning_rate * self.first
            return
        # Reddi et al. 2021, Algorithm 2.
        self.first = beta1 * self.first + (1 - beta1) * change
        if self.settings.strategy == "fedadam":
            self.second = beta2 * self.second + (1 - beta2) * change**2
        else:
            self.second = self.second - (1 - beta2) * change**2 * np.sign(self.second - change**2)
        self.model = self.model + self.settings.effective_server_learning_rate * self.first / (
            np.sqrt(self.second) + self.settings.tau
        )


def random_rounds(layout: ModelLayout, count: int) -> list[Updates]:
    """Return updates for several rounds, with shrinking magnitudes so that second moments both rise and fall."""
    rng = np.random.default_rng(1)
    return [
        [
            (
                {
                    name: array * np.float32(10.0**-number)
                    for name, array in random_model(10 * number + each, layout).items()
                },
                int(rng.integers(1, 1000)),
            )
            for each in range(4)
        ]
        for number in range(count)
    ]


@pytest.mark.parametrize(
    "config",
    [
        settings("fedavgm"),
        settings("fedavgm", server_learning_rate=0.3, momentum=0.7),
        settings("fedadam"),
        settings("fedadam", server_learning_rate=0.1, momentum=0.5, second_momentum=0.9, tau=1e-2),
        settings("fedyogi"),
        settings("fedyogi", server_learning_rate=0.1, momentum=0.0, second_momentum=0.5, tau=1e-1),
    ],
)
@pytest.mark.parametrize("layout", [SMALL, LARGE], ids=["small", "large"])
def test_server_optimizer_matches_reference_over_several_rounds(config: Aggregation, layout: ModelLayout) -> None:
    base = random_model(99, layout)
    content = serialize_arrays(base)
    references = {name: Reference(config, array.astype(np.float64)) for name, array in base.items()}
    for updates in random_rounds(layout, 6):
        content = one_round(config, content, updates, layout)
        aggregated = parse_model(content, layout)
        for name, reference in references.items():
            reference.round([arrays[name] for arrays, _ in updates], [samples for _, samples in updates])
            assert np.allclose(aggregated[name], reference.model, rtol=1e-5, atol=1e-5)
            assert np.allclose(aggregated[state_name("first", name)], reference.first, rtol=1e-5, atol=1e-5)
            if config.strategy in ADAPTIVE:
                assert np.allclose(aggregated[state_name("second", name)], reference.second, rtol=1e-4, atol=1e-9)


@pytest.mark.parametrize("name", SERVER_OPTIMIZERS)
@given(
    updates=st.lists(st.tuples(models(WEIGHTS), st.integers(1, 2**28)), min_size=2, max_size=6),
    random=st.randoms(use_true_random=False),
)
def test_server_optimizer_is_independent_of_update_order(name: str, updates: Updates, random: object) -> None:
    shuffled = list(updates)
    random.shuffle(shuffled)  # type: ignore[attr-defined]
    base = one_round(settings(name), serialize_arrays(random_model(0)), [(random_model(1), 5)])
    assert one_round(settings(name), base, shuffled) == one_round(settings(name), base, updates)


@given(updates=st.lists(st.tuples(models(WEIGHTS), st.integers(1, 2**28)), min_size=1, max_size=4))
def test_fedavgm_without_momentum_equals_fedavg(updates: Updates) -> None:
    base = serialize_arrays(random_model(0))
    aggregated = parse_model(one_round(settings("fedavgm", momentum=0.0), base, updates), SMALL)
    mean = parse_model(one_round(settings("mean"), base, updates), SMALL)
    assert all(np.allclose(aggregated[name], mean[name], rtol=0, atol=1e-14) for name in mean)


@pytest.mark.parametrize("name", SERVER_OPTIMIZERS)
def test_model_is_unchanged_with_zero_deltas_and_no_momentum(name: str) -> None:
    base = serialize_arrays(random_model(0))
    aggregated = parse_model(one_round(settings(name), base, [(random_model(0), 3), (random_model(0), 5)]), SMALL)
    assert all(np.array_equal(aggregated[key], array) for key, array in random_model(0).items())


@pytest.mark.parametrize("name", ["fedavgm", *ADAPTIVE])
@pytest.mark.parametrize("before", ["mean", "median", "fedavgm", "fedadam", "fedyogi"])
def test_switching_strategy_resets_state_unless_compatible(name: str, before: str) -> None:
    updates = [(random_model(seed), 10) for seed in range(1, 4)]
    base = one_round(settings(before), serialize_arrays(random_model(0)), updates)
    parsed = parse_model(base, SMALL)
    stateless = serialize_arrays({tensor.name: parsed[tensor.name] for tensor in SMALL})
    keeps_state = one_round(settings(name), base, updates) != one_round(settings(name), stateless, updates)
    assert keeps_state == (before == name or {before, name} == set(ADAPTIVE))


@pytest.mark.parametrize("before", SERVER_OPTIMIZERS)
def test_stateless_strategy_drops_optimizer_state(before: str) -> None:
    updates = [(random_model(1), 10)]
    base = one_round(settings(before), serialize_arrays(random_model(0)), updates)
    assert one_round(settings("mean"), base, updates) == serialize_arrays(random_model(1))


@pytest.mark.parametrize("name", SERVER_OPTIMIZERS)
@given(data=st.data())
def test_finite_inputs_give_finite_model_for_any_state(name: str, data: st.DataObject) -> None:
    """Squares and sums of the largest floats overflow. That must produce no infinity, NaN or warning."""
    first, second = data.draw(models(FINITE)), data.draw(models(FINITE))
    base = {**data.draw(models(FINITE)), **{state_name("first", key): array for key, array in first.items()}}
    if name in ADAPTIVE:
        base |= {state_name("second", key): np.abs(array) for key, array in second.items()}
    config = settings(name, server_learning_rate=1e9, momentum=0.999, tau=1e-9)
    updates = data.draw(st.lists(st.tuples(models(FINITE), st.integers(1, MAX_SAMPLES)), min_size=1, max_size=3))
    content = serialize_arrays(base)
    for _ in range(3):
        content = one_round(config, content, updates)
        aggregated = parse_model(content, SMALL)
        assert all(is_finite(array) for array in aggregated.values())
        assert name == "fedavgm" or all((aggregated[state_name("second", key)] >= 0).all() for key in first)


@pytest.mark.parametrize("name", SERVER_OPTIMIZERS)
@pytest.mark.parametrize(
    ("moment", "value"), [("first", np.nan), ("first", np.inf), ("second", np.nan), ("second", -1)]
)
def test_invalid_optimizer_state_is_reset(name: str, moment: str, value: float) -> None:
    """Otherwise one faulty or Byzantine aggregator could corrupt all later rounds."""
    if name == "fedavgm" and moment == "second":
        return
    updates = [(random_model(1), 10)]
    base = parse_model(one_round(settings(name), serialize_arrays(random_model(0)), updates), SMALL)
    corrupted = {key: array.copy() for key, array in base.items()}
    corrupted[f"aggregation.{moment}/a.weight"][1, 1] = value
    stateless = {tensor.name: base[tensor.name] for tensor in SMALL}
    expected = one_round(settings(name), serialize_arrays(stateless), updates)
    assert one_round(settings(name), serialize_arrays(corrupted), updates) == expected


def test_default_hyperparameters_match_papers() -> None:
    assert [settings(name).effective_server_learning_rate for name in SERVER_OPTIMIZERS] == [1.0, 0.01, 0.01]
    assert settings("fedadam", server_learning_rate=0.5).effective_server_learning_rate == 0.5
    fresh: Arrays = parse_model(
        one_round(settings("fedyogi"), serialize_arrays(random_model(0)), [(random_model(0), 1)]), SMALL
    )
    assert np.allclose(fresh[state_name("second", "scale")], 1e-6), "v is initialized to tau squared"
