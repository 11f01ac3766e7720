"""The margins that nodes compute cover the trainer's real noise, and no rule acts within them."""

import numpy as np
import pytest

from appliance.aggregation.counts import Counts
from appliance.common.ids import compute_digest
from appliance.dp_sgd.secure_random import SecureRandom
from appliance.federation.studies.site_metrics import SiteHistory
from appliance.federation.studies.site_outliers import find_outliers
from appliance.federation.studies.snapshot import StudySnapshot
from appliance.protocol.metric_noise import SIZES_FRACTION, metric_noise, with_margins
from appliance.protocol.model_metadata import Metrics, SiteReport
from appliance.protocol.settings import Privacy, Rounds
from appliance.protocol.study import InitialModel, Study
from appliance.simulation.log import SimulatedLog
from appliance.trainer.privacy.accounting import PrivacyPlan, full_budget_sigma
from appliance.trainer.privacy.noisy_statistics import privatize_counts

pytestmark = pytest.mark.slow

SITES = ("a", "b", "c")
MODES = [
    Privacy("sealed", epsilon=1.0),
    Privacy("sum", epsilon=1.0),
    Privacy("sum", epsilon=1.0, site_metrics="shared"),
]


class Site:
    def __init__(self, study, sigma, rows, random):
        self.rows, self.rng = rows, SecureRandom(random.bytes)
        cases = rows + round(random.normal() * sigma / SIZES_FRACTION**0.5)
        self.plan = PrivacyPlan(study.privacy.delta, sigma, rows, cases, study.rounds.last, 1, 0.1, 1.0)

    def evaluate(self, accuracy, loss):
        exact = Counts.of(self.rows, round(accuracy * self.rows), loss)
        return privatize_counts(exact, self.plan, self.rng, has_accuracy=accuracy > 0)


@pytest.mark.parametrize("epsilon", [0.05, 1.0, 8.0, 200.0])
@pytest.mark.parametrize("delta", [1e-12, 1e-5, 0.01])
def test_sigma_matches_the_accountant(epsilon, delta):
    study = Study("s", rounds=Rounds(last=1), privacy=Privacy("sealed", epsilon=epsilon, delta=delta))
    assert metric_noise(study).size * SIZES_FRACTION**0.5 == pytest.approx(full_budget_sigma(study), rel=0.01)


@pytest.mark.parametrize(
    ("sizes", "last", "accuracy", "loss"),
    [
        ([643], 1, 0.93, 0.206),
        ([1200, 2000, 9000], 10, 0.7, 0.6),
        ([1000] * 3, 0, 0.8, 2.0),
        ([1500] * 3, 10, 0, 1.0),
        ([1500] * 30, 10, 1.0, 0.01),
    ],
)
def test_margins_cover_the_real_noise_and_are_tight(sizes, last, accuracy, loss):
    study, random = Study("s", rounds=Rounds(last=last), privacy=MODES[0]), np.random.default_rng(0)
    sigma, errors = full_budget_sigma(study), []
    for _ in range(600):
        counts = (Site(study, sigma, rows, random).evaluate(accuracy, loss) for rows in sizes)
        shown, margins = with_margins(study, sum(counts, Counts.none(0)).metrics(), len(sizes))
        assert shown.loss >= 0
        exact = {"accuracy": accuracy, "loss": loss}
        errors.append([abs(getattr(shown, name) - exact[name]) / margin for name, margin in margins.items()])
    assert (np.mean(np.array(errors) <= 1, axis=0) >= 0.975).all()
    assert (np.max(errors, axis=0) > 0.8).all()


def run(privacy, watch, curve, seed=0):
    """Run a study whose trained models have these true accuracies and losses; return its state and rollbacks."""
    study = Study("s", rounds=Rounds(last=len(curve), patience=2, watch=watch), privacy=privacy)
    random, log = np.random.default_rng(seed), SimulatedLog(study, InitialModel(compute_digest(b"")), b"", SITES)
    sigma = full_budget_sigma(study)
    sites = {name: Site(study, sigma, 2000, random) for name in SITES}
    if log.plan.kind == "describe":
        log.commit_sum({})
        log.commit_result(b"described", None)
    for index, result in enumerate([(0.5, 0.7), *curve]):
        counts = {name: site.evaluate(*result) for name, site in sites.items()}
        reports = {name: SiteReport(100, each.metrics()) for name, each in counts.items()}
        log.commit_sum(reports if privacy.shares_site_metrics else {})
        model = bytes([index]) if log.plan.kind == "train" else None
        rollback = log.commit_result(model, sum(counts.values(), Counts.none(0)).metrics())
        if rollback or log.state.state != "open":
            break
        if index == len(curve) // 2:
            log.state.thin()
        log.state.lineage = StudySnapshot.from_state(log.state).to_state().lineage
    return log.state, rollback


@pytest.mark.parametrize("privacy", MODES)
@pytest.mark.parametrize("watch", ["accuracy", "loss"])
def test_noise_alone_neither_selects_nor_stops_nor_rolls_back(privacy, watch):
    runs = [run(privacy, watch, [(0.8, 0.5)] * 15, seed) for seed in range(20)]
    assert {(rollback, state.trained_rounds) for state, rollback in runs} == {("", 15)}
    assert sum(state.lineage.best[0] != state.lineage.head for state, _ in runs) <= 1, "margins cover only 99 %"


@pytest.mark.parametrize("privacy", MODES)
@pytest.mark.parametrize("watch", ["accuracy", "loss"])
def test_collapse_is_rolled_back(privacy, watch):
    state, rollback = run(privacy, watch, [(0.9, 0.1)] * 3 + [(0.2, 4.0)] * 2)
    assert rollback
    assert state.lineage.head.rolled_back_to == 3 + state.has_statistics_round


@pytest.mark.parametrize("privacy", MODES)
def test_slow_decline_stops_the_study(privacy):
    state, _ = run(privacy, "accuracy", [(0.9 - 0.02 * index, 0.5) for index in range(20)])
    assert state.state == "finished"
    assert state.lineage.best[0].version < state.lineage.head.version < 20


@pytest.mark.parametrize(("epsilon", "rows", "expected"), [(None, 1000, ["c"]), (1.0, 1000, []), (1.0, 10**6, ["c"])])
def test_outlier_must_stand_apart_beyond_the_margins(epsilon, rows, expected):
    losses = {"a": 0.001, "b": 0.002, "c": 0.6}
    reports = {site: SiteReport(100, Metrics(0.0, loss, rows)) for site, loss in losses.items()}
    study = Study("s", rounds=Rounds(last=10), privacy=Privacy("sum", epsilon=epsilon))
    assert [*find_outliers(SiteHistory({1: reports, 2: reports}), study)] == expected
