"""A site's choice of its next work: only from a current log, one training at a time, and without starvation."""

import pytest

from appliance.cluster.raft.messages import Entry
from appliance.cluster.raft.ready import Role
from appliance.federation.rounds import actions as do
from appliance.federation.rounds.log_freshness import MAX_AGE_S
from appliance.federation.rounds.site_jobs import STALL_DEADLINES, STAY_TO_LOAD_RATIO
from appliance.protocol.operator_requests import SetStudyState
from appliance.protocol.site_work import LeaderState, SiteWork
from tests.unit.federation.rounds.cores import START, at, trained_studies
from tests.unit.federation.rounds.side_by_side import DEADLINE_S, Follower

# --- a stale log ------------------------------------------------------------------------------------------------------


def test_site_starts_no_work_before_it_has_heard_from_the_leader() -> None:
    follower = Follower("a")
    follower.wait(5, hears_leader=False)
    assert follower.training is None
    follower.hear_from_leader()
    assert follower.training == "a"


def test_site_starts_no_work_until_it_has_applied_what_the_leader_has() -> None:
    follower = Follower("a")
    follower.hear_from_leader(ahead_by=1)
    assert follower.training is None

    missing = Entry(follower.core.freshness.applied_index + 1, 1, "leads", b"node1")
    assert trained_studies(follower.core.on_entries_committed([missing], START)) == ["a"]


def test_site_that_is_cut_off_from_the_leader_starts_no_further_work() -> None:
    follower = Follower("a", "b")
    follower.hear_from_leader()
    follower.wait(MAX_AGE_S, hears_leader=False)
    follower.finish("a")
    assert follower.training is None


def test_report_of_a_former_leader_does_not_keep_the_log_current() -> None:
    follower = Follower("a", "b")
    follower.hear_from_leader()
    follower.core.on_role_changed(Role.FOLLOWER, 2, "node2", START)
    follower.finish("a")
    assert follower.training is None


@pytest.mark.parametrize(("sender", "term"), [("node2", 1), ("node1", 0), ("node1", 2)])
def test_only_the_current_leader_can_declare_the_log_current(sender: str, term: int) -> None:
    follower = Follower("a")
    claim = LeaderState(term=term, applied_index=0, begins_in_s={})
    follower.core.on_site_work(sender, SiteWork(next_round=1, leader=claim), START)
    follower.wait(1, hears_leader=False)
    assert follower.training is None


# --- several studies --------------------------------------------------------------------------------------------------


def train_rounds(follower: Follower, count: int, load_s: float = 0.0) -> str:
    """Return the study of each of the next rounds. Training takes a second, and changing the study ``load_s``."""
    trained = ""
    follower.hear_from_leader()
    while len(trained) < count:
        study = follower.training
        if follower.core.scheduler.training.is_loading:
            follower.wait(load_s)
        follower.core.scheduler.on_progress(study, 1, 0.5, at(follower.elapsed_s), has_begun=True)
        follower.wait(1)
        follower.finish(study)
        follower.commit_round(study)
        trained += study
    return trained


def test_site_trains_one_study_at_a_time_and_reports_the_others_as_queued() -> None:
    follower = Follower("a", "b")
    follower.hear_from_leader()
    assert trained_studies(follower.take()) == ["a"]
    assert follower.round("b").queued == {"node0"}


def test_studies_that_load_at_once_alternate() -> None:
    assert train_rounds(Follower("a", "b", "c"), 9) == "abcabcabc"


def test_site_stays_with_a_study_that_loads_slowly_but_starves_no_other() -> None:
    load_s = 2
    trained = train_rounds(Follower("a", "b", "c"), 80, load_s)
    for study in "abc":
        assert study * STAY_TO_LOAD_RATIO * load_s in trained
        assert study in trained[-40:]


def test_hung_job_gives_way_to_another_study() -> None:
    follower = Follower("a", "b")
    follower.hear_from_leader()
    follower.wait(STALL_DEADLINES * DEADLINE_S)
    assert do.InterruptTraining("a", do.Interruption.PAUSE) in follower.take()
    assert trained_studies(follower.core.on_training_stopped("a", at(follower.elapsed_s))) == ["b"]


def test_hung_job_of_a_study_that_is_alone_is_not_interrupted() -> None:
    follower = Follower("a")
    follower.wait(2 * STALL_DEADLINES * DEADLINE_S)
    assert not any(isinstance(action, do.InterruptTraining) for action in follower.take())


def test_failure_of_one_study_does_not_keep_the_site_from_another() -> None:
    follower = Follower("a", "b")
    follower.hear_from_leader()
    assert trained_studies(follower.core.on_training_failed("a", "task", START)) == ["b"]
    assert follower.round("a").absent == {"node0": "task"}
    assert follower.round("b").absent == {}


def test_finished_update_survives_a_pause_and_the_rounds_of_another_study() -> None:
    follower = Follower("a", "b")
    follower.hear_from_leader()
    follower.finish("a")
    follower.take()

    follower.apply(SetStudyState("a", "pause"))
    follower.finish("b")
    follower.commit_round("b")
    follower.apply(SetStudyState("a", "resume"))
    follower.wait(1)
    assert "a" not in trained_studies(follower.take())
    assert follower.round("a").finished == {"node0"}


def test_pause_interrupts_only_work_that_can_resume() -> None:
    follower = Follower("a")
    follower.hear_from_leader()
    follower.apply(SetStudyState("a", "pause"))
    interruptions = [action for action in follower.take() if isinstance(action, do.InterruptTraining)]
    assert interruptions == [do.InterruptTraining("a", do.Interruption.PAUSE_IF_RESUMABLE)]
