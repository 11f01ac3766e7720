"""Which states of a study are events, and how long an outcome is reported."""

import pytest
from msgspec.structs import replace

from appliance.common.ids import compute_digest
from appliance.federation.studies.state import PAUSED_AFTER_FAILURES, StudyState
from appliance.federation.studies.state_machine import Studies
from appliance.node.status.study_events import (
    OUTCOME_DURATION_S,
    StudyEventTracker,
    find_due_decisions,
    find_outcome,
)
from appliance.protocol.study import InitialModel, Study
from tests.end_to_end.browser.scenes import study

STOPPED = "an operator at node1 stopped it"


@pytest.mark.parametrize(
    ("view", "subjects"),
    [
        (study(undecided=("node0",)), ["study"]),
        (study(undecided=("node1",)), []),
        (study(refused=("node0",)), []),
        (study(state="finished", undecided=("node0",)), []),
        (study(proposal="pending", undecided=("node0",)), ["proposal"]),
        (study(proposal="queued", undecided=("node0",)), []),
        (replace(study(exposures=[object()]), undecided=["node0"]), ["repeated-sum"]),
        (replace(study(refused=("node0",), exposures=[object()]), undecided=["node0"]), []),
    ],
)
def test_only_this_sites_open_decisions_are_due(view, subjects):
    assert [decision.subject for decision in find_due_decisions([view], "node0")] == subjects


@pytest.mark.parametrize(
    ("fields", "outcome"),
    [
        ({}, "finished"),
        ({"cause": STOPPED, "has_unchanged_weights": True}, "stopped"),
        ({"has_failed": True}, "failed"),
        ({"has_unchanged_weights": True}, "failed"),
        ({"never_trained": ["node1"]}, "failed"),
        ({"only_judges": True}, "failed"),
    ],
)
def test_outcome_follows_from_the_view(fields, outcome):
    assert find_outcome(replace(study(state="finished"), **fields)) == outcome


def test_pause_is_an_event_once_unless_an_operator_asked_or_it_predates_the_start():
    paused = study(state="paused", text=f"paused: {PAUSED_AFTER_FAILURES}")
    by_operator = study(state="paused", text="paused: an operator at node1 paused it")
    preempted = study(state="paused", is_preempted=True)
    tracker = StudyEventTracker(started_at=0.0)
    assert tracker.observe_pauses([paused]) == []
    tracker.has_caught_up = True

    counts = [len(tracker.observe_pauses([view])) for view in (paused, study(), by_operator, preempted, paused, paused)]

    assert counts == [0, 0, 0, 0, 1, 0]


@pytest.mark.parametrize(("age_s", "left_s"), [(600, OUTCOME_DURATION_S - 600), (2 * OUTCOME_DURATION_S, 0)])
def test_outcome_from_before_the_start_is_no_event_and_expires_with_its_age(age_s, left_s):
    studies = Studies()
    studies.by_name["digits"] = StudyState(Study("digits"), InitialModel(compute_digest(b"")), "node0", 0.0, "finished")
    tracker = StudyEventTracker(started_at=0.0)

    events = tracker.observe_ends(studies, lambda _: [study(state="finished")], now=0.0, at=age_s)

    assert events == []
    assert bool(tracker.recent_outcomes(0.0)) == (left_s > 0)
    assert tracker.recent_outcomes(left_s) == {}
