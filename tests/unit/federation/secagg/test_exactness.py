"""The result of secure aggregation is weighted FedAvg, for tensors of any scale and sites of any size."""

from pathlib import Path

import numpy as np
import pytest

from appliance.aggregation.count_rounding import round_down_count
from appliance.aggregation.norm_limits import allowed_norms, limited_sites
from appliance.aggregation.serialization import parse
from appliance.protocol.settings import Aggregation
from tests.unit.federation.secagg.plain_sum import PlainSum
from tests.unit.federation.secagg.sites import SHARED, SUM, Sites

FLOAT32 = np.finfo(np.float32)
EXTREMES = np.array([FLOAT32.max, FLOAT32.tiny, FLOAT32.smallest_subnormal, 0, 1], np.float32)
WEIGHTS = pytest.mark.parametrize("privacy", [SUM, SHARED], ids=["rounded weights", "exact weights"])


def random_round(seed: int, sites: int | None = None):
    """Return a base model, and each site's weights and rows. Two sites train alike, so no norm limit applies."""
    rng = np.random.default_rng(seed)
    sites = sites or int(rng.choice([3, 40, rng.integers(3, 41)]))

    def tensors(shape, scale, change):
        base = rng.normal(0, scale, shape)
        spreads = change * 10 ** rng.uniform(-3, 0, sites - 1)
        return [base, *(base + spread * rng.standard_t(2, shape) for spread in spreads)]

    values = {
        f"layer{number}": tensors(tuple(rng.integers(1, 12, 2)), *10 ** rng.uniform(-8, 8, 2)) for number in range(4)
    }
    values |= {"empty": tensors((0, 3), 1, 1), "scalar": tensors((), 1, 1), "unchanged": tensors((5,), 1e3, 0)}
    values |= {"zero": tensors((9,), 0, 1e-8), "denormal": tensors((9,), 1e-42, 1e-42)}
    if seed % 3 == 0:
        values["extreme"] = [rng.choice([*EXTREMES, *-EXTREMES], 20) for _ in range(sites)]
        values["largest"] = [np.full(2, -FLOAT32.max), *[np.full(2, FLOAT32.max)] * (sites - 1)]
    base, *trained = (
        {name: np.array(each[index], np.float32) for name, each in values.items()} for index in range(sites)
    )
    trained.append(max(trained, key=lambda each: sum(np.square(each[n].astype(float) - base[n]).sum() for n in base)))
    rows = rng.permutation([1, 10**6, *(10 ** rng.uniform(0, 6, sites - 2)).astype(int)])
    return base, list(zip(trained, rows.tolist(), strict=True))


def assert_is_fedavg(model, base, updates, privacy) -> None:
    """Allow one float32 ulp, plus 1e-6 of any site's largest change in the tensor."""
    weights = [rows if privacy == SHARED else round_down_count(rows) for _, rows in updates]
    for name, initial in base.items():
        trained = np.array([each[name] for each, _ in updates], np.float64)
        exact = np.tensordot(weights, trained, 1) / sum(weights)
        ulp = np.maximum(np.ldexp(1.0, np.frexp(exact)[1] - 24) * (exact != 0), float(FLOAT32.smallest_subnormal))
        assert model[name].shape == initial.shape
        assert (np.abs(model[name] - exact) <= ulp + 1e-6 * np.abs(trained - initial).max(initial=0)).all(), name
    assert np.array_equal(model["unchanged"], base["unchanged"])


@pytest.mark.slow
@WEIGHTS
@pytest.mark.parametrize("seeds", [range(24), pytest.param(range(24, 1000), marks=pytest.mark.nightly)], ids=str)
def test_sum_of_random_models_is_weighted_fedavg(privacy, seeds: range) -> None:
    for seed in seeds:
        print("seed", seed)
        base, updates = random_round(seed)
        assert_is_fedavg(PlainSum(base, updates, privacy).model(), base, updates, privacy)


@WEIGHTS
def test_masked_sum_of_random_models_is_weighted_fedavg(tmp_path: Path, privacy) -> None:
    base, updates = random_round(0, sites=5)
    sites = Sites(tmp_path, 5, privacy=privacy, base=base)
    sites.train(dict(zip(sites.sites, updates, strict=True)), {})
    unmasked = sites.unmask(sites.mask_and_sum(sorted(sites.sites)))
    assert_is_fedavg(parse(sites.model(unmasked), sites.layout), base, updates, privacy)


def test_rounding_does_not_exceed_the_norm_limits_if_only_tiny_sites_change_the_model() -> None:
    base = {"weight": np.zeros(1, np.float32), "unchanged": np.ones(1, np.float32)}
    for rows in range(10**7, 10**8, 10**7):
        updates = [({**base, "weight": np.ones(1, np.float32)}, 1)] * 2 + [(base, rows)]
        assert_is_fedavg(PlainSum(base, updates, SHARED).model(), base, updates, SHARED)


@WEIGHTS
def test_most_samples_caps_the_weights(privacy) -> None:
    updates = [({"weight": np.array([value], np.float32)}, rows) for value, rows in ((1, 10**6), (0, 96), (1, 4))]
    round_ = PlainSum({"weight": np.zeros(1, np.float32)}, updates, privacy, aggregation=Aggregation(most_samples=100))
    assert round_.model()["weight"] == pytest.approx(104 / 200)


def test_update_far_above_the_others_counts_in_full_by_default():
    updates = [({"weight": np.array([value], np.float32)}, 10) for value in (1, 1, 100)]
    round_ = PlainSum({"weight": np.zeros(1, np.float32)}, updates, SHARED)
    assert round_.model()["weight"] == pytest.approx(34)


def test_only_the_oversized_part_of_an_update_is_scaled_down_to_its_limit() -> None:
    def model(weight: float, variance: float):
        return {"weight": np.array([weight], np.float32), "running_var": np.array([variance], np.float32)}

    round_ = PlainSum(
        model(0, 0),
        [(model(1, 64), 10), (model(1, 64), 10), (model(100, 64), 10)],
        SHARED,
        aggregation=Aggregation(norm_limit=True),
    )
    assert limited_sites(round_.reports, Aggregation()) == ["node2"]
    limit = allowed_norms(round_.reports, Aggregation())["node2"].parameters
    assert limit < 10
    assert round_.model() == {"weight": pytest.approx((2 + limit) / 3), "running_var": 64}


def test_batch_counter_neither_hides_an_oversized_update_nor_is_scaled_down() -> None:
    base = {"norm.num_batches_tracked": np.zeros((), np.float32), "weight": np.zeros(4, np.float32)}
    updates = [
        ({"norm.num_batches_tracked": np.array(700, np.float32), "weight": np.full(4, change, np.float32)}, 100)
        for change in (1e-3, 1e-3, 0.1)
    ]
    round_ = PlainSum(base, updates, SHARED, aggregation=Aggregation(norm_limit=True))
    model = round_.model(round_.total())
    assert limited_sites(round_.reports, Aggregation()) == ["node2"]
    assert model["norm.num_batches_tracked"] == 700
    assert model["weight"].max() < 2e-3
