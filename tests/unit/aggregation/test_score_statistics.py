"""The AUROC's standard error and the calibration from summed histograms equal those of the pooled predictions."""

import msgspec
import numpy as np
import pytest
from msgspec import UNSET
from scipy.special import expit

from appliance.aggregation.site_reports import build_report, is_permitted
from appliance.common.small_counts import MIN_BIN_SAMPLES, MIN_SHARED_SAMPLES
from appliance.protocol.model_metadata import Norms, ScoreStatistics
from appliance.protocol.settings import Privacy
from bench.intervals import count, delong, draw, estimate


@pytest.mark.parametrize(("rows", "prevalence"), [(300, 0.3), (3000, 0.01), (20_000, 0.01), (800, 0.9)])
@pytest.mark.parametrize("decimals", [0, 9], ids=["ties", "distinct"])
def test_auroc_interval_of_five_sites_equals_delongs(rows, prevalence, decimals):
    log_odds, is_event = draw(np.random.default_rng(rows), rows, prevalence)
    log_odds = log_odds.round(decimals)

    auroc = estimate(log_odds, is_event, sites=5)["auroc"]
    assert (auroc.value, auroc.lower, auroc.upper) == pytest.approx(delong(log_odds, is_event), abs=0.002)


def test_auroc_error_equals_a_count_by_hand():
    """The events' placement values are 1/3, 1 and 1, and the others' 1, 2/3 and 2/3."""
    log_odds = np.array([-2.0, 0.0, 1.0, -1.0, 2.0, 3.0])
    is_event = np.array([False, False, False, True, True, True])
    variance = np.var([1 / 3, 1, 1], ddof=1) / 3 + np.var([1, 2 / 3, 2 / 3], ddof=1) / 3
    assert count(log_odds, is_event).metrics(by_class=True).scores.auroc_error == pytest.approx(variance**0.5)


@pytest.mark.parametrize("prevalence", [0.002, 0.3, 0.98])
def test_calibration_has_deciles_of_the_pooled_predictions(prevalence):
    log_odds, is_event = draw(np.random.default_rng(0), 10_000, prevalence)
    scores = count(log_odds, is_event).metrics(by_class=True).scores

    assert scores.expected == pytest.approx(expit(log_odds).sum(), rel=1e-3)
    assert scores.bin_samples == pytest.approx([1000] * 10, abs=60)
    order = log_odds.argsort()
    bins = np.split(order, np.cumsum(scores.bin_samples)[:-1])
    assert scores.bin_events == tuple(is_event[rows].sum() for rows in bins)
    assert scores.bin_predicted == pytest.approx([expit(log_odds[rows]).mean() for rows in bins], rel=2e-3)


@pytest.mark.parametrize("seed", range(40))
def test_site_shares_no_bin_with_a_small_class(seed):
    rng = np.random.default_rng(seed)
    log_odds, is_event = draw(rng, int(rng.integers(12, 600)), rng.uniform(0.02, 0.9))
    counts = count(log_odds.round(seed % 3), is_event)
    scores = build_report(1, counts, Norms(), with_calibration=True).metrics.scores

    if min(is_event.sum(), (~is_event).sum()) < MIN_SHARED_SAMPLES:
        assert scores is UNSET
        return
    assert sum(scores.bin_samples) == len(is_event)
    for samples, events in zip(scores.bin_samples, scores.bin_events, strict=True):
        assert min(events, samples - events) >= MIN_SHARED_SAMPLES
        assert samples >= MIN_BIN_SAMPLES


def test_site_shares_its_calibration_only_under_the_key():
    counts = count(*draw(np.random.default_rng(0), 500, 0.3))
    plain = build_report(1, counts, Norms())
    detailed = build_report(1, counts, Norms(), with_calibration=True)
    shared = Privacy(exchange="sum", site_metrics="shared")
    with_key = msgspec.structs.replace(shared, site_calibration="shared")

    assert b"scores" not in msgspec.msgpack.encode(plain)
    assert is_permitted(plain, shared)
    assert is_permitted(detailed, with_key)
    assert not is_permitted(detailed, shared)
    assert not is_permitted(detailed, msgspec.structs.replace(with_key, epsilon=1.0))


def test_extreme_logits_give_statistics_that_other_nodes_accept():
    log_odds = np.repeat([-1e30, 1e30, 0.0], 30)
    scores = count(log_odds, np.arange(90) % 2 == 0).metrics(by_class=True).scores
    assert msgspec.msgpack.decode(msgspec.msgpack.encode(scores), type=ScoreStatistics) == scores
    assert scores.expected == pytest.approx(45, abs=0.1)


@pytest.mark.parametrize(
    "bins",
    [
        {"bin_samples": [0], "bin_events": [0], "bin_predicted": [0.5]},
        {"bin_samples": [5], "bin_events": [6], "bin_predicted": [0.5]},
        {"bin_samples": [5, 5], "bin_events": [1], "bin_predicted": [0.5]},
    ],
)
def test_impossible_bins_are_rejected(bins):
    fields = {"auroc_error": 0.1, "expected": 1.0, "expected_squares": 1.0, "expected_at_events": 1.0}
    with pytest.raises(msgspec.ValidationError):
        msgspec.convert(fields | bins, ScoreStatistics)
