"""A hostile sum or report gives InvalidSumError or a result that the log can hold, and no other exception."""

import contextlib
import sys

import msgspec
import numpy as np
import pytest
from msgspec.structs import replace

from appliance.aggregation.column_statistics import ColumnSums
from appliance.aggregation.counts import MAX_EVALUATED_SAMPLES, Counts
from appliance.aggregation.serialization import parse_model
from appliance.federation.secagg.decoding import InvalidSumError
from appliance.federation.secagg.encoding import SCALE
from appliance.federation.secagg.ranges import EXACT_GRID
from appliance.protocol.log_entries import decode_entry_payload
from appliance.protocol.metrics import REGRESSION_MEANS
from appliance.protocol.model_metadata import MAX_LOSS, MAX_SAMPLES, Metrics, Norms, SiteReport
from appliance.protocol.settings import Aggregation
from appliance.protocol.strategies import SERVER_OPTIMIZERS
from tests.unit.federation.rounds.entries import model
from tests.unit.federation.secagg.plain_sum import PlainSum
from tests.unit.federation.secagg.sites import SHARED, SUM, evaluation_statistics

pytestmark = pytest.mark.filterwarnings("error")

MAX_LEVEL = len(EXACT_GRID) - 1
WEIGHT, INPUTS, AGREED_WEIGHT, LEVELS, STATISTICS = 0, 2, 3, 5, 8
"""Offsets in the header of ``BASE``."""
BASE = {"pooled": np.zeros((4, 1), np.float32), "running_var": np.ones(2, np.float32), "weight": np.ones(4, np.float32)}
UPDATES = [
    ({**BASE, "running_var": BASE["running_var"] * 3, "weight": BASE["weight"] * value}, 16) for value in (2, 3, 3)
]
TASKS = {
    "classification": {"classes": 2, "statistics": evaluation_statistics(20, 50, 0)},
    "regression": {
        "metrics": REGRESSION_MEANS,
        "statistics": Counts.of(50, 0, 0.5).with_own(dict.fromkeys(REGRESSION_MEANS, 0.5)).encode(),
    },
    "column sums": {"kind": "describe", "columns": 1, "statistics": ColumnSums.from_table(np.ones((20, 1))).encode()},
}
PRIVACY = pytest.mark.parametrize("privacy", [SUM, SHARED], ids=["no reports", "reports"])


def assert_invalid_or_committable(round_: PlainSum, total) -> None:
    with contextlib.suppress(InvalidSumError):
        result = round_.decode(total)
        entry = model(1, samples=result.samples, judged=result.metrics)
        assert decode_entry_payload(msgspec.msgpack.encode(entry)) == entry
        assert all(np.isfinite(each).all() for each in parse_model(result.model, round_.tensors).values())


@PRIVACY
@pytest.mark.parametrize(
    ("offset", "added"),
    [
        (WEIGHT, 1),
        (WEIGHT + 1, 2**31),
        (INPUTS, 1),
        (AGREED_WEIGHT, 3),
        (LEVELS, 1),
        (LEVELS, 3 * (MAX_LEVEL + 1)),
        (-1, SCALE),
    ],
)
def test_sum_that_honest_sites_cannot_produce_is_invalid(privacy, offset: int, added: int) -> None:
    round_ = PlainSum(BASE, UPDATES, privacy)
    total = round_.total()
    round_.decode(total)
    total[offset] += added
    with pytest.raises(InvalidSumError):
        round_.decode(total)


@pytest.mark.parametrize("offset", [-1, -5], ids=["parameters", "BatchNorm statistics"])
def test_sum_beyond_the_norm_limits_is_invalid(offset: int) -> None:
    round_ = PlainSum(BASE, UPDATES, SHARED)
    total = round_.total()
    total[offset] = SCALE
    with pytest.raises(InvalidSumError, match="norm"):
        round_.decode(total)


def test_large_change_cannot_hide_in_one_step_of_an_unchanged_tensor() -> None:
    round_ = PlainSum(BASE, UPDATES, SHARED)
    total = round_.total()
    total[LEVELS], total[round_.layout.header.size] = 3 * MAX_LEVEL, 1
    with pytest.raises(InvalidSumError):
        round_.decode(total)


def test_sum_with_another_weight_than_reported_is_invalid() -> None:
    round_ = PlainSum(BASE, UPDATES, SHARED)
    total = round_.total()
    total[WEIGHT] += 1000
    total[AGREED_WEIGHT] += 3000
    with pytest.raises(InvalidSumError, match="row counts"):
        round_.decode(total)


@pytest.mark.parametrize(
    ("offset", "added"),
    [(STATISTICS + 4, 1), (STATISTICS + 6, 1), (STATISTICS, 10**7)],
    ids=["samples", "accuracy", "loss"],
)
def test_statistics_that_contradict_the_reports_are_replaced_by_them(offset: int, added: int) -> None:
    round_ = PlainSum(BASE, UPDATES, SHARED, **TASKS["classification"])
    total = round_.total()
    honest = round_.decode(total)
    assert not honest.has_invalid_statistics
    total[offset] += added
    result = round_.decode(total)
    assert (result.model, result.counts, result.has_invalid_statistics) == (honest.model, None, True)
    assert result.metrics == Metrics(pytest.approx(0.4), 0.5, 150)


@PRIVACY
@pytest.mark.parametrize("task", TASKS)
def test_extreme_words_give_an_invalid_sum_or_a_committable_result(privacy, task: str) -> None:
    round_, rng = PlainSum(BASE, UPDATES, privacy, **TASKS[task]), np.random.default_rng(0)
    honest = round_.total()
    offsets = [*range(min(60, honest.size)), *range(-min(40, honest.size), 0)]
    for _ in range(150):
        total = honest.copy()
        total[rng.choice(offsets, 2)] = rng.choice([0, 1, 3 * MAX_LEVEL, SCALE, 2**31 - 1, 2**31, 2**32 - 1], 2)
        assert_invalid_or_committable(round_, total)


def test_extreme_regression_statistics_give_committable_metrics() -> None:
    rng, values = np.random.default_rng(0), [-MAX_LOSS, -1e-6, 0.0, 1e-6, MAX_LOSS]
    for _ in range(40):
        rows = int(rng.choice([1, MAX_EVALUATED_SAMPLES]))
        counts = Counts.of(rows, 0, float(rng.choice(values))).with_own(
            {name: float(rng.choice(values)) for name in REGRESSION_MEANS}
        )
        round_ = PlainSum(BASE, UPDATES, SHARED, metrics=REGRESSION_MEANS, statistics=counts.encode())
        assert not round_.decode(round_.total()).has_invalid_statistics
        assert_invalid_or_committable(round_, round_.total())
        assert msgspec.msgpack.decode(msgspec.msgpack.encode(round_.reports["node0"]), type=SiteReport)


@pytest.mark.parametrize("strategy", ["mean", *SERVER_OPTIMIZERS])
@pytest.mark.parametrize("learning_rate", [None, 10.0])
def test_largest_possible_change_gives_a_finite_model(strategy: str, learning_rate: float | None) -> None:
    round_ = PlainSum(BASE, UPDATES, SUM, aggregation=Aggregation(strategy, server_learning_rate=learning_rate))
    total = round_.total()
    total[LEVELS:STATISTICS] = 3 * MAX_LEVEL
    total[-2:] = SCALE, 2**32 - SCALE
    assert_invalid_or_committable(round_, total)


@pytest.mark.parametrize("samples", [1, MAX_SAMPLES])
@pytest.mark.parametrize("hostile_sites", [1, 2])
def test_extreme_reports_give_an_invalid_sum_or_a_committable_result(samples: int, hostile_sites: int) -> None:
    largest = sys.float_info.max
    evaluations = None, Metrics(0.0, 0.0, 0), Metrics(1.0, largest, MAX_SAMPLES), Metrics(0.0, -largest, MAX_SAMPLES)
    for norm in (0.0, 5e-324, 1e50):
        for metrics in evaluations:
            trained = [(BASE, samples)] * hostile_sites + UPDATES[hostile_sites:]
            round_ = PlainSum(BASE, trained, SHARED, statistics=Counts.of(50, 20, 0.5).encode())
            for site in [*round_.reports][:hostile_sites]:
                round_.reports[site] = replace(round_.reports[site], metrics=metrics, norms=Norms(norm, norm))
            assert_invalid_or_committable(round_, round_.total())


@pytest.mark.parametrize(("rows", "is_shared"), [(9, False), (10, True)])
def test_metrics_of_a_few_rows_are_not_shared_by_name(rows: int, is_shared: bool) -> None:
    round_ = PlainSum(BASE, UPDATES, SHARED, statistics=Counts.of(rows, 1, 0.5).encode())
    assert (round_.reports["node0"].metrics is not None) == is_shared
