"""Differentially private evaluation and column statistics: bounded sensitivity and usable accuracy."""

from pathlib import Path

import numpy as np
import pytest
import torch
from msgspec.structs import replace
from torch import Tensor

from appliance.aggregation.column_counts import ColumnCounts
from appliance.aggregation.counts import Counts
from appliance.common.errors import OperatorError
from appliance.dp_sgd.secure_random import SecureRandom
from appliance.protocol.settings import Data, TaskSettings
from appliance.trainer.privacy.accounting import PrivacyPlan
from appliance.trainer.privacy.noisy_columns import private_column_counts
from appliance.trainer.privacy.noisy_statistics import can_report_evaluation
from appliance.trainer.privacy.study_setup import open_account
from appliance.trainer.tabular.task import tabular
from appliance.trainer.task import Samples
from tests.unit.trainer.privacy.points import Points, points, study, trainer

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def _seeded_noise(monkeypatch: pytest.MonkeyPatch) -> None:
    """Seed the noise; with the system's randomness, the statistical assertions would be flaky."""
    monkeypatch.setattr(SecureRandom.__init__, "__defaults__", (np.random.default_rng(0).bytes,))


def plan(rows: int, sigma: float = 1.4) -> PrivacyPlan:
    """Return a plan; a ``sigma`` of 1.4 corresponds to epsilon 3."""
    return PrivacyPlan(1e-5, sigma, rows, rows, 10, 10, 0.1, 1.0)


def test_shared_evaluation_is_noisy_and_has_no_per_class_counts(tmp_path: Path) -> None:
    site = trainer(tmp_path, Points(points(5000)))
    model = site.initial_model()
    exact, shared = site.evaluate(model), site.evaluate_shared(model)
    assert (site.classes, site.metrics, shared.classes) == (0, (), 0)
    assert shared == Counts.none(0).decode_like(shared.encode()), "a node accepts it"
    assert shared == site.evaluate_shared(model), "a repeated query returns the cached result"
    noisy = shared.metrics()
    assert noisy is not None
    assert noisy.accuracy == pytest.approx(exact.accuracy, abs=0.03)
    assert noisy.loss == pytest.approx(exact.loss, abs=0.15)
    assert (noisy.accuracy, noisy.loss) != (exact.accuracy, exact.loss)
    assert site.samples != 5000 or shared.cases != 5000, "one of them may be exact by chance"
    assert abs(site.samples - 5000) < 40


def test_site_with_few_samples_shares_no_evaluation(tmp_path: Path) -> None:
    site = trainer(tmp_path, Points(points(50)), epsilon=1.0)
    assert site.evaluate_shared(site.initial_model()) == Counts.none(0)
    assert not can_report_evaluation(plan(100))
    assert can_report_evaluation(plan(3000))


def test_outlier_has_bounded_effect_on_evaluation_statistics(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(SecureRandom, "normal", lambda _, count: np.zeros(count))
    usual, outlier = points(400), points(400)
    outlier[7] = torch.tensor([1e30, 1e30, 1e30, torch.nan])
    shared = []
    for name, features in (("usual", usual), ("strange", outlier)):
        site = trainer(tmp_path / name, Points(features))
        shared.append(site.evaluate_shared(site.initial_model()))
    assert abs(shared[0].right - shared[1].right) <= 1
    assert abs(shared[0].loss - shared[1].loss) <= 10_000_001, "in millionths; the loss is clipped to [-5, 5]"


def test_column_with_known_bounds_is_accurate_with_few_rows() -> None:
    random = np.random.default_rng(3)
    table = np.column_stack([random.normal(size=2000), random.normal(40_000, 10_000, 2000)]).astype(np.float32)
    sums = private_column_counts(table, ColumnCounts.zeros(2, 0), plan(2000), SecureRandom(), (0.0, 100_000.0)).bounded
    values, missing, means, spreads = sums.decode_like(sums.encode()).pooled_statistics()
    assert (values[0], missing[0]) == (2000, 0)
    assert means[0] == pytest.approx(40_000, abs=3000)
    assert 5000 < spreads[0] < 20_000


def test_value_outside_bounds_is_clipped(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(SecureRandom, "normal", lambda _, count: np.zeros(count))
    usual, outlier = np.full((2000, 1), 5, np.float32), np.full((2000, 1), 5, np.float32)
    empty = ColumnCounts.zeros(1, 0)
    usual[7], outlier[7] = 10, 1e30
    shared = [
        private_column_counts(table, empty, plan(2000), SecureRandom(), (0.0, 10.0)).bounded
        for table in (usual, outlier)
    ]
    assert shared[0] == shared[1]


class PointRegression(Points):
    """Regresses a point's first coordinate."""

    classes = 0

    def __init__(self) -> None:
        super().__init__(points(5000))
        self.training = self.held_out = Samples(points(5000), points(5000)[:, 0])

    def loss(self, outputs: Tensor, targets: Tensor) -> Tensor:
        return (outputs[:, 0] - targets).square().mean()


def test_noise_does_not_create_accuracy_for_regression(tmp_path: Path) -> None:
    site = trainer(tmp_path, PointRegression())
    for model in (site.initial_model(), site.initial_model().replace(b"\x3e", b"\x3d")):
        metrics = site.evaluate_shared(model).metrics()
        assert metrics is not None
        assert (metrics.accuracy, metrics.has_accuracy) == (0, False)
        assert metrics.loss == pytest.approx(site.evaluate(model).loss, abs=0.3)


def test_private_regression_requires_target_range(tmp_path: Path) -> None:
    (tmp_path / "t.csv").write_text("days,cost\n" + "1,2\n3,4\n" * 50)
    settings = [{"label": "cost", "numbers": ["days"], **more} for more in ({}, {"range": [0, 10]})]
    studies = [replace(study(), task=TaskSettings("tabular", options=options)) for options in settings]
    task = tabular(Data("table", tmp_path / "t.csv"), settings[1], tmp_path)
    with pytest.raises(OperatorError, match=r"^task.options.range: .* such as range = \[0, 100000\]"):
        open_account(tmp_path, "costs", None, studies[0], task)
    assert open_account(tmp_path, "costs", None, studies[1], task)
