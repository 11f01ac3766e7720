"""What a study's view says about changed data, and about its validation set."""

import pytest
from msgspec.structs import replace

from appliance.node.status.data_views import with_data
from appliance.protocol.data_reports import DataReport, DataState
from appliance.protocol.model_metadata import Metrics
from appliance.sdk.views.data import DataView, compare_validation_sets
from appliance.sdk.views.models import EvaluationView
from tests.end_to_end.browser.scenes import healthy, study
from tests.unit.federation.studies.data_history_helpers import ChangingStudy

OPTIONS = {"label": "y", "classes": ["0", "1"], "numbers": ["a", "b"], "split": {"group": "id"}}
LOG_OF_A = {"c": {"of": "a", "transform": "log"}}
LOG_OF_B = {"c": {"of": "b", "transform": "log"}}


def data_view(log):
    return with_data(study(), log.state, studies={}).data


def validation_set(options):
    log = ChangingStudy()
    task = replace(log.state.study.task, name="tabular", options=OPTIONS | options)
    log.state.study = replace(log.state.study, task=task)
    aspects = data_view(log).validation_set
    assert aspects["split"] is not None
    return aspects


@pytest.mark.parametrize(
    ("first", "changes", "is_same"),
    [
        ({"split": {"columns": ["a", "b"]}}, {"split": {"columns": ["B", "a"]}}, True),
        ({"split": {"columns": ["a", "b"]}}, {"split": {"columns": ["a"]}}, False),
        ({}, {"split": {"group": "id", "columns": ["a"]}}, True),
        ({}, {"split": {"group": "ward"}}, False),
        ({"where": {"a": {"from": 1}}}, {"derived": LOG_OF_B, "numbers": ["c"]}, True),
        ({"where": {"c": {"from": 1}}, "derived": LOG_OF_A}, {"derived": LOG_OF_B}, False),
    ],
)
def test_only_options_that_decide_validation_rows_are_compared(first, changes, is_same):
    assert (validation_set(first) == validation_set(first | changes)) == is_same


def test_notes_name_best_model_while_it_predates_change():
    log = ChangingStudy()
    assert log.report(validation=False)
    assert "version 2" in str(data_view(log).notes)
    assert "rollback" in str(data_view(log).notes)

    log.evaluate(0.5, 0.95)
    assert "best" not in str(data_view(log).notes)


@pytest.mark.parametrize(("changed_at", "compares"), [(40, True), (41, False), (62, False), (63, True)])
def test_trend_compares_only_on_one_validation_set(changed_at, compares):
    view = replace(study("digits"), data=DataView(validation_changes=(changed_at,)))
    best = EvaluationView(40, Metrics(0.97, 0.1, 5000))
    latest = EvaluationView(62, Metrics(0.8, 0.3, 5000))
    trend = healthy(best=best, judged=latest, study="digits", studies=[view]).trend
    assert ("better" in trend) == compares


def test_best_model_of_faulty_export_comes_with_warning():
    log = ChangingStudy()
    assert not data_view(log).selection_warning
    assert log.report()
    log.evaluate(0.5, 0.6)

    view = data_view(log)
    assert view.changed_at == 3
    assert "version 2 (accuracy 0.9)" in view.selection_warning
    assert "version 4 (accuracy 0.6)" in view.selection_warning
    assert view.selection_warning in view.notes


def test_export_between_studies_is_only_a_possible_difference():
    log = ChangingStudy()
    before = data_view(log).validation_set
    assert log.report(state=DataState(revision=1))
    assert "may differ" in compare_validation_sets([before, data_view(log).validation_set])


def test_shared_notes_omit_what_only_this_site_knows():
    log = ChangingStudy()
    assert log.report(validation=False)
    own = DataReport(state=DataState(), warnings=("a warning about /srv/table.csv",))
    view = with_data(study(), log.state, studies={}, own=own)
    assert view.shared_notes == data_view(log).notes
    assert view.notes == [*view.shared_notes, *own.warnings]
