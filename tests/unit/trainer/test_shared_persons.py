"""With a declared identifier, no statistic that leaves a site describes fewer than ten persons."""

import numpy as np
import pytest
import torch
from msgspec import UNSET

from appliance.aggregation.counts import Counts
from appliance.aggregation.score_statistics import merge_small_bins
from appliance.aggregation.site_reports import build_report
from appliance.node.summary.performance import calibration_points
from appliance.protocol.model_metadata import Norms, ScoreStatistics
from appliance.trainer.datasets.rearrangement import rearrange
from appliance.trainer.evaluation.shared_samples import count_persons, select_shared
from appliance.trainer.task import Samples, Task
from tests.unit.trainer.changing_table import COLUMNS, GROUP, ChangingSite, Row, make_rows


class Classifier(Task):
    name = "classifier"
    classes = 2

    def network(self):
        return torch.nn.Linear(1, 2)


def validating(persons, labels):
    samples = Samples(torch.zeros(len(labels), 1), torch.as_tensor(labels), persons=np.asarray(persons))
    return Classifier(samples, samples)


def visits(persons, each):
    return [Row(id=row, age=20 + row % 53, patient=f"p{row // each}", sick=row % 2) for row in range(persons * each)]


def shared_counts(site, rows):
    result = site.run(rows, kind="judge")
    return Counts.empty_for(site.session.trainer).decode_like(result.counts)


@pytest.mark.slow
@pytest.mark.parametrize("split", [GROUP, COLUMNS], ids=["by person", "by row"])
@pytest.mark.parametrize("privacy", [{}, {"site_metrics": "shared"}], ids=["rounded", "by name"])
@pytest.mark.parametrize(("declared", "shares"), [("patient", False), (False, True)])
def test_many_rows_of_few_persons_give_no_metrics(tmp_path, split, privacy, declared, shares):
    site = ChangingSite(tmp_path, held_out=0.4, data={"id": declared}, privacy=privacy, split=split)
    site.privacy["trusted_sites"] = True
    assert bool(shared_counts(site, visits(9, each=24)).cases) == shares


@pytest.mark.slow
def test_evaluation_counts_only_the_persons_who_did_not_train(tmp_path):
    site = ChangingSite(tmp_path, held_out=0.2, data={"id": "patient"}, split=GROUP)
    site.run(visits(20, each=24))
    site.follow_up()
    site.limits = {"last": 0, "rows": "unseen"}

    assert not shared_counts(site, visits(20, each=24)).cases
    assert site.validation.total() >= 24
    assert site.session.data.report.state.lacks_validation
    assert not site.session.data.report.state.total_rows
    assert not any("export" in warning for warning in site.history.warnings)


@pytest.mark.slow
def test_ordinary_repeats_keep_all_rows(tmp_path):
    site = ChangingSite(tmp_path, held_out=0.3, data={"id": "patient"}, privacy={"site_metrics": "shared"}, split=GROUP)
    assert shared_counts(site, make_rows(range(2400))).cases == site.validation.total()
    assert site.session.data.report.rows_per_person == 3
    assert not site.session.data.report.state.rows_per_person, "nine persons fill no bin"


@pytest.mark.slow
def test_many_repeats_keep_all_rows_and_report_their_bound(tmp_path):
    site = ChangingSite(tmp_path, held_out=0.3, data={"id": "patient"}, privacy={"site_metrics": "shared"}, split=GROUP)
    assert shared_counts(site, visits(100, each=12)).cases == site.validation.total()
    assert site.session.data.report.state.rows_per_person == 16


def test_site_with_all_rows_names_class_metrics_only_of_ten_persons():
    rng = np.random.default_rng(0)
    for _ in range(100):
        count = rng.integers(10, 60)
        persons = np.repeat(np.arange(count), rng.integers(1, rng.choice([2, 4, 25]), count))
        labels = (rng.random(count) < rng.random())[persons].astype(np.int64)
        task = validating(persons, labels)
        selected = select_shared(task, 10, rounds_count=False)
        counts = Counts.of_classes(rng.normal(size=(len(labels), 2)), labels, 0, 1.0)

        report = build_report(1, counts, Norms(), has_small_class=count_persons(task, selected).has_small_class)

        assert len(selected) == len(persons)
        fewest = min(len(set(persons[labels == label])) for label in (0, 1))
        assert (report.metrics.auroc is not None) == (report.metrics.usual is not None) == (fewest >= 10)


@pytest.mark.parametrize(
    ("rows_per_person", "merged"), [(0, (40, 45, 40, 80)), (4, (40, 45, 40, 80)), (8, (85, 120)), (16, (205,))]
)
def test_merge_small_bins_merges_only_the_small_ones(rows_per_person, merged):
    scores = ScoreStatistics(
        auroc_error=0.0,
        expected=0.0,
        expected_squares=0.0,
        expected_at_events=0.0,
        bin_samples=(40, 40, 5, 40, 80),
        bin_events=(4, 8, 1, 20, 70),
        bin_predicted=(0.1, 0.2, 0.3, 0.5, 0.9),
    )
    result = merge_small_bins(scores, rows_per_person)
    assert result.bin_samples == merged
    assert sum(result.bin_events) == 103
    assert np.dot(result.bin_samples, result.bin_predicted) == pytest.approx(105.5)


def test_bins_of_a_sites_calibration_have_ten_persons_of_each_class():
    persons = np.repeat(np.arange(120), 12)
    labels = persons % 2
    odds = persons / 30 - 2
    counts = Counts.of_classes(np.stack([0 * odds, odds], axis=1), labels, 0, 1.0)
    most = count_persons(validating(persons, labels), np.arange(len(persons))).max_rows

    scores = build_report(1, counts, Norms(), with_calibration=True, rows_per_person=most).metrics.scores

    assert scores is not UNSET
    assert len(scores.bin_events) > 1
    assert min(scores.bin_events) > 9 * 12


@pytest.mark.parametrize("rounds_count", [False, True])
def test_published_bins_of_the_pooled_calibration_have_ten_persons(rounds_count):
    rng = np.random.default_rng(0)
    for _ in range(60):
        persons = []
        bound = 0
        for site, count in enumerate(rng.integers(5, rng.choice([30, 400]), 3)):
            own = np.repeat(np.arange(count), rng.integers(1, rng.choice([3, 25]), count))
            task = validating(own, own % 2)
            selected = select_shared(task, 10, rounds_count=rounds_count)
            bound = max(bound, count_persons(task, selected).shared_bound)
            persons += (own[selected] + 1000 * site).tolist()
        if not persons:
            continue

        # A person's rows have one score, which many persons share, as with a model of few categories.
        persons = np.array(persons)
        levels = np.where(rng.random(3000) < 0.8, rng.integers(-2, 3, 3000), rng.integers(-30, 30, 3000) / 10)
        odds = levels[persons]
        scores = (
            Counts.of_classes(np.stack([0 * odds, odds], axis=1), persons % 2, 0, 1.0).metrics(by_class=True).scores
        )

        edges = np.cumsum([point.rows for point in calibration_points(scores, bound)])
        for of_bin in np.split(persons[np.argsort(odds, kind="stable")], edges[:-1]):
            assert len(set(of_bin)) >= 10


def test_samples_keep_their_persons_when_they_change_sides():
    first = validating([1, 2, 3], [0, 1, 0]).held_out
    second = validating([4, 5], [1, 1]).held_out
    assert rearrange(first, np.array([2]), second, np.array([1])).persons.tolist() == [3, 5]
