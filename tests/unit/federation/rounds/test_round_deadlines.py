"""Each study's deadline: its postponement for sites that advance or are queued, its limits, and ``end-wait``."""

import pytest
from msgspec.structs import replace

from appliance.common.errors import OperatorError
from appliance.federation.rounds import actions as do
from tests.unit.federation.rounds.cores import at
from tests.unit.federation.rounds.side_by_side import DEADLINE_S, ROUNDS, Follower

MAX_TRAINING_S = 100.0
PATIENT = replace(ROUNDS, max_training_s=MAX_TRAINING_S)


def waiting_for_node2(*studies: str, **work: object) -> Follower:
    """Return a follower at which each study lacks only the update of node2, which reports ``work``."""
    follower = Follower(*studies, rounds=PATIENT)
    follower.hear_from_leader()
    for study in studies:
        follower.finish(study)
        follower.receive("node1", study, state="finished")
        follower.receive("node2", study, **work)
    return follower


def due_studies(follower: Follower, after_s: float) -> list[str]:
    follower.wait(after_s, hears_leader=False)
    return [name for name, round_ in follower.core.board.rounds.items() if round_.due_since is not None]


def test_deadline_is_postponed_only_for_the_study_in_which_a_site_advances() -> None:
    follower = waiting_for_node2("a", "b")
    follower.receive("node2", "a", is_advancing=True)
    assert due_studies(follower, after_s=3 * DEADLINE_S) == ["b"]


def test_site_that_claims_to_advance_forever_delays_a_round_only_up_to_the_limit() -> None:
    follower = waiting_for_node2("a", is_advancing=True)
    assert due_studies(follower, after_s=MAX_TRAINING_S) == []
    assert due_studies(follower, after_s=2 * DEADLINE_S) == ["a"]


def test_commits_of_another_study_do_not_renew_the_limit() -> None:
    follower = waiting_for_node2("a", "b", is_advancing=True)
    for _ in range(7):
        follower.wait(DEADLINE_S, hears_leader=False)
        follower.commit_round("b")
    assert due_studies(follower, after_s=1) == ["a"]


def test_claim_expires_when_its_site_withdraws_it() -> None:
    follower = waiting_for_node2("a", is_advancing=True)
    follower.receive("node2", "a")
    assert due_studies(follower, after_s=2 * DEADLINE_S) == ["a"]


def test_queued_site_gets_a_whole_deadline_once_it_begins() -> None:
    follower = waiting_for_node2("a", "b", state="queued")
    assert due_studies(follower, after_s=5 * DEADLINE_S) == []

    follower.receive("node2", "a")
    assert due_studies(follower, after_s=DEADLINE_S / 2) == []
    assert due_studies(follower, after_s=DEADLINE_S / 2) == ["a"]


def test_claim_to_be_queued_gains_no_time_without_another_study() -> None:
    follower = waiting_for_node2("a", state="queued")
    assert due_studies(follower, after_s=DEADLINE_S) == ["a"]


def test_site_that_claims_to_be_queued_forever_delays_a_round_only_up_to_the_limit() -> None:
    follower = waiting_for_node2("a", "b", state="queued")
    follower.core.tick(at(follower.round("a").max_queued_s))
    follower.elapsed_s = follower.round("a").max_queued_s
    assert due_studies(follower, after_s=DEADLINE_S) == ["a", "b"]


@pytest.mark.parametrize("work", [{"is_advancing": True}, {"state": "queued"}])
def test_another_members_operator_ends_the_wait_of_one_study(work: dict[str, object]) -> None:
    follower = waiting_for_node2("a", "b", **work)
    follower.receive("node1", "a", state="finished", ends_wait=True)
    assert due_studies(follower, after_s=2 * DEADLINE_S) == ["a"]


def test_end_of_wait_is_sent_to_all_members_and_lasts_for_one_round() -> None:
    follower = waiting_for_node2("a", is_advancing=True)
    [sent] = [action for action in follower.core.end_wait("a", at(0.0)) if isinstance(action, do.SendWork)]
    assert sent.to == {"node1", "node2"}
    assert sent.report.studies["a"].ends_wait

    follower.commit_round("a")
    follower.wait(1)
    assert follower.round("a").ended_by is None


def test_wait_for_a_site_that_the_quorum_needs_cannot_be_ended() -> None:
    follower = waiting_for_node2("a", is_advancing=True)
    follower.receive("node1", "a", absence="task")
    with pytest.raises(OperatorError, match="can't close without node2"):
        follower.core.end_wait("a", at(0.0))
