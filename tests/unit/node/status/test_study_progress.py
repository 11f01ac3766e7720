"""The estimate of a study's remaining time, and the study that another waits for."""

import pytest
from msgspec.structs import replace

from appliance.federation.studies.state import StudyState
from appliance.node.status.formatting import describe_study, format_time_left
from appliance.node.status.time_left import estimate_left_s
from appliance.protocol.operator_requests import SetApproval, StartStudy
from appliance.protocol.settings import Rounds, TaskSettings
from tests.end_to_end.browser.scenes import study
from tests.unit.federation.rounds.cores import START, STUDY, change_entry, commit, follow, new_core
from tests.unit.federation.rounds.entries import INITIAL_MODEL, model
from tests.unit.node.status.status_helpers import _liveness, _status


def _trained(commit_times, *, duration_s=10.0, **rounds):
    models = [model(index, committed_at=at, duration_s=duration_s) for index, at in enumerate(commit_times)]
    return StudyState(replace(STUDY, rounds=Rounds(**rounds)), INITIAL_MODEL, "node0", 0.0, models=models)


@pytest.mark.parametrize(
    ("commit_times", "interval_s", "now", "left_s"),
    [
        pytest.param([0, 10], 0.0, 10, 90, id="one round"),
        pytest.param([0, 10], 60.0, 30, 520, id="the interval is longer than a round"),
        pytest.param([0, 12, 24, 36, 48], 0.0, 48, 72, id="work between rounds"),
        pytest.param([0, 10, 20, 9000, 9010], 0.0, 9010, 60, id="a pause"),
        pytest.param([0, 9000], 0.0, 9000, 90, id="a pause before the only round"),
        pytest.param([0, 10], 0.0, 35, 80, id="a late round"),
        pytest.param([0, 10], 0.0, 500, None, id="an overdue round"),
        pytest.param([0], 60.0, 0, None, id="no round yet"),
        pytest.param(range(0, 110, 10), 0.0, 100, None, id="the final evaluation"),
    ],
)
def test_estimate_follows_recent_rounds_and_the_interval(commit_times, interval_s, now, left_s):
    assert estimate_left_s(_trained(commit_times, last=10, interval_s=interval_s), now) == left_s


def test_study_without_last_round_has_no_estimate():
    assert estimate_left_s(_trained([0, 10, 20], patience=3), 20) is None


def test_time_left_is_an_upper_bound_with_early_stopping():
    view = study(text="is training: round 7 of 30; privacy: epsilon 1 of 8", left_s=300.0)
    assert describe_study(view) == "is training: round 7 of 30, about 5 min left; privacy: epsilon 1 of 8"
    assert format_time_left(replace(view, patience=5)) == "at most 5 min left"
    assert format_time_left(replace(view, left_s=None)) == ""


@pytest.mark.parametrize(("rounds", "is_blocked"), [(Rounds(last=5), False), (Rounds(), True)])
def test_study_with_a_conflict_names_the_other_study_and_is_a_problem_only_if_that_is_endless(rounds, is_blocked):
    own_loop = TaskSettings("ours:create", code=STUDY.digest)  # it can't share a site
    core = new_core(study=replace(STUDY, task=own_loop, rounds=rounds))
    follow(core)
    core.on_entries_committed([commit(model(0)), commit(model(1))], START)
    queued = replace(STUDY, name="queued", rounds=Rounds(last=1))
    approval = SetApproval("queued", queued.digest, approves=True)
    core.on_entries_committed([change_entry(StartStudy(queued, INITIAL_MODEL), "node0"), change_entry(approval)], START)

    status = _status(core, _liveness("node1", "node2"))
    assert [(view.behind, view.command) for view in status.studies] == [
        ([], ""),
        (["digits"], "p2pfl-node study pause digits"),
    ]
    assert any(problem.kind == "queue-blocked" for problem in status.problems) == is_blocked
