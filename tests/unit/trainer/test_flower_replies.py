"""The replies to a following ServerApp have no number that its site has not shared."""

import json
import math

import pytest
from msgspec.structs import replace

from appliance.common.small_counts import MIN_VALIDATION_SAMPLES
from appliance.drafting.from_flower import _index_notes, _watched_metric
from appliance.federation.studies.site_metrics import SiteHistory
from appliance.node.handlers.server_apps import _evaluation_reports, _reported_values
from appliance.protocol.model_metadata import MAX_LOSS, Metrics, SiteReport
from appliance.trainer.flower.site_replies import (
    MIN_SHARED_EXAMPLES,
    Gaps,
    fill_reply,
    may_have_few_examples,
    shared_values,
)
from tests.unit.node.status.study_problems_helpers import trained


def test_numbers_are_shared_or_nan_and_other_values_are_named_as_copies():
    own = {
        "metrics": ("MetricRecord", {"n": 7, "errors": 3, "loss": 0.5, "steps": 2, "site": 1, "curve": [0.1, 0.2]}),
        "other": ("ConfigRecord", {"loss": 0.9, "n": 7, "host": "north", "usable": True}),
    }
    gaps = Gaps()
    reply = fill_reply(own, {"n": 40, "errors": 12.0, "loss": 0.25}, "evaluate", ["site"], gaps)

    nan = math.nan
    expected = {
        "metrics": ("MetricRecord", {"n": 40, "errors": 12, "loss": 0.25, "steps": nan, "site": 1, "curve": [nan] * 2}),
        "other": ("ConfigRecord", {"loss": nan, "n": 40, "host": "north", "usable": True}),
    }
    assert json.dumps(reply) == json.dumps(expected)  # as text, NaN equals NaN, and 12 differs from 12.0
    assert gaps.nan_keys == {"evaluate": {"steps", "curve", "loss"}}
    assert gaps.copied_keys == {"evaluate": {"site", "host", "usable"}}


def test_metric_that_the_node_renames_keeps_the_apps_key():
    plan = {"count_key": "n", "metrics": {"val_f1": "val f1", "dice": "dice"}}
    assert shared_values({"samples": 20, "metrics": {"f1": 0.5, "loss": 1.0}}, plan) == {"n": 20, "val_f1": 0.5}


@pytest.mark.parametrize(("weight", "may_be_small"), [(40, True), (400, False)])
def test_missing_evaluation_is_a_failure_only_at_a_site_that_is_large_enough(weight, may_be_small):
    evaluations = {"north": {"samples": 20, "metrics": {}}}
    assert may_have_few_examples("south", {"north": 100, "south": weight}, evaluations) == may_be_small
    assert may_have_few_examples("south", {"north": 100, "south": weight}, {})
    assert not may_have_few_examples("south", {"north": 100}, evaluations)
    assert MIN_SHARED_EXAMPLES == MIN_VALIDATION_SAMPLES


def test_substitutes_for_nan_are_not_passed_on():
    assert _reported_values(Metrics(accuracy=1e-15, loss=MAX_LOSS, samples=20)) == {}
    assert _reported_values(Metrics(accuracy=1e-15, loss=2.0, samples=20)) == {"accuracy": 0.0, "loss": 2.0}


@pytest.mark.parametrize(
    ("names", "watch"),
    [(["val f1", "errors"], "f1"), (["test auroc"], "auroc"), (["val f1", "test f1"], "val f1"), (["dice"], "dice")],
)
def test_study_watches_a_metric_under_the_name_that_the_node_stores(names, watch):
    assert _watched_metric({"metrics": {name: name for name in names}}) == watch


@pytest.mark.parametrize(("name", "kind"), [("metrics", "MetricRecord"), ("evaluateres.metrics", "ConfigRecord")])
def test_reply_has_a_shared_metric_that_this_site_lacks(name, kind):
    reply = fill_reply({name: (kind, {"n": 7})}, {"n": 40, "auc": 0.8}, "evaluate", [], Gaps())
    assert reply == {name: (kind, {"n": 40, "auc": 0.8})}


def test_note_on_a_withheld_evaluation_names_failure_as_a_cause():
    (note,) = Gaps(unknown_sites={"north"}).describe()
    assert "may also have failed" in note


def test_study_new_warns_of_an_index_that_will_be_nan():
    real = {"train": {"records": {"metrics": ("MetricRecord", {"n": 7, "site": 0, "epsilon": 1.0})}}}
    plan = {"weight_key": "n", "count_key": "n", "metrics": {}, "accepted": []}
    numbered = [{"real": real, "kept_integers": []}]

    (note,) = _index_notes(plan, numbered)
    assert "seems to use site as an index" in note
    assert not list(_index_notes(plan | {"accepted": ["site"]}, numbered))
    assert not list(_index_notes(plan, [{"real": real}]))


def test_note_on_error_replies_also_fits_a_validation_only_site():
    (note,) = Gaps(failed_sites={"train": {"north"}}).describe()
    assert "did not train" in note


def test_last_model_that_repeats_an_earlier_one_has_that_ones_reports():
    repeated = trained().lineage.models[2]
    state = trained(digest=repeated.digest)
    reports = {version: {"node0": SiteReport(100 + version)} for version in (1, 2)}
    state.progress = replace(state.progress, sites=SiteHistory(reports))
    assert _evaluation_reports(state, state.lineage.head) == reports[2]
