"""What ``check`` and ``study show`` say about a study's privacy and a site's rows."""

import pytest
from msgspec import UNSET
from msgspec.structs import replace

from appliance.protocol.settings import Aggregation, Privacy, Rounds
from appliance.protocol.study import Study
from appliance.sdk.review.risks import privacy_risks, result_risks
from appliance.sdk.review.shared_data import shared_data
from appliance.trainer_jobs.row_counts import no_metrics_warning, rounding_report
from tests.unit.node.api.entries import details

ROUNDED, SHARED = Privacy("sum"), Privacy("sum", site_metrics="shared")
FIRST = Study("first", privacy=SHARED)


def shared_texts(study, site):
    return [text for topic in shared_data(details(study), site) for text in topic.texts]


@pytest.mark.parametrize(
    ("privacy", "rows", "warns"),
    [(ROUNDED, 11, True), (ROUNDED, 12, False), (SHARED, 9, True), (SHARED, 10, False), (Privacy("sealed"), 11, False)],
)
def test_no_metrics_warning_counts_rows_after_rounding(privacy: Privacy, rows: int, warns: bool) -> None:
    assert bool(no_metrics_warning(replace(FIRST, privacy=privacy), rows)) is warns


@pytest.mark.parametrize("privacy", [SHARED, Privacy("sealed"), Privacy("sum", epsilon=1.0)])
def test_rounding_report_is_empty_if_study_uses_all_rows(privacy: Privacy) -> None:
    assert list(rounding_report(privacy, 479, 120)) == []


@pytest.mark.parametrize(("privacy", "is_named"), [(SHARED, True), (ROUNDED, False), (Privacy("sealed"), False)])
def test_shared_data_has_results_by_name_only_with_site_metrics(privacy: Privacy, is_named: bool) -> None:
    lines = shared_texts(replace(FIRST, privacy=privacy), "node0")
    assert any("metrics at this site" in line for line in lines) is is_named


@pytest.mark.parametrize("site", ["node0", "node1"])
@pytest.mark.parametrize(
    ("privacy", "is_listed"),
    [
        (SHARED, False),
        (replace(SHARED, site_calibration="shared"), True),
        (replace(SHARED, site_calibration="shared", epsilon=1.0), False),
        (replace(ROUNDED, site_calibration="shared"), False),
    ],
)
def test_shared_data_lists_the_calibration_where_it_leaves_the_site(site, privacy, is_listed):
    study = replace(FIRST, privacy=privacy, rounds=Rounds(validation_only=("node1",)))
    assert any("site_calibration" in line for line in shared_texts(study, site)) is is_listed


@pytest.mark.parametrize(
    ("privacy", "rows", "has_total"), [(SHARED, "unseen", True), (ROUNDED, "unseen", False), (SHARED, UNSET, False)]
)
def test_shared_data_of_an_evaluation_has_the_total_only_if_it_leaves(privacy: Privacy, rows, has_total: bool) -> None:
    study = replace(FIRST, initial="study:old", rounds=Rounds(last=0, rows=rows), privacy=privacy)
    lines = shared_texts(study, "node0")
    assert any("in all" in line for line in lines) is has_total
    assert any("outside the validation split" in line for line in lines) is bool(rows)


@pytest.mark.parametrize(
    ("privacy", "aggregation", "is_unlimited"),
    [
        (SHARED, Aggregation(norm_limit=True), False),
        (SHARED, Aggregation(), True),
        (ROUNDED, Aggregation(), True),
        (Privacy("sealed"), Aggregation(), True),
        (Privacy("sealed"), Aggregation("median"), False),
    ],
)
def test_review_says_when_nothing_limits_an_update(privacy, aggregation, is_unlimited):
    study = replace(FIRST, privacy=privacy, aggregation=aggregation)
    assert any("no norm limits" in risk for risk in result_risks(study)) is is_unlimited


@pytest.mark.parametrize("initial", ["study:old", "old.safetensors"])
@pytest.mark.parametrize(("epsilon", "added"), [(1.0, 1), (None, 0)])
def test_initial_model_is_a_further_risk_of_a_private_study(initial, epsilon, added):
    study = replace(FIRST, privacy=Privacy("sum", epsilon=epsilon))
    risks = set(privacy_risks(replace(study, initial=initial), "node0"))
    assert len(risks.difference(privacy_risks(study, "node0"))) == added
