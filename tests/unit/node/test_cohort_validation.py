"""What an honest member refuses of a leader that wants more than one sum (docs/internals/protocol.md, section 6)."""

import msgspec
import pytest
from msgspec.structs import replace

from appliance.common.errors import RemoteError
from appliance.common.ids import compute_digest
from appliance.common.model_metadata import MaskedSum
from appliance.common.settings import Delivery, Privacy
from appliance.common.study import Study
from appliance.node.core import NodeCore
from appliance.protocol.messages import (
    LeaderKeyAnnouncement,
    ModelProposal,
    ModelStoredAck,
    RoundAnnouncement,
    SealingParameters,
)
from appliance.protocol.secagg_messages import Cohort
from appliance.raft.messages import Entry
from appliance.rounds.actions import LogMessage, SendToLeader, StoreProposal
from appliance.rounds.exchange import FinishedUpdate
from appliance.rounds.studies import Studies
from tests.unit.node.cores import START, STUDY, commit, follow, new_core
from tests.unit.rounds.entries import model

FIVE = tuple(f"node{number}" for number in range(5))
SUMMED = replace(STUDY, privacy=Privacy("sum"), delivery=Delivery())
ROSTER = Cohort("c", "node1", 1, "digits", SUMMED.digest, 1, 1, model(0).digest, FIVE, FIVE, FIVE)
SUM = compute_digest(b"the locked sum")
LOCKED = MaskedSum("digits", 1, 1, "node1", model(0).digest, ROSTER.id, SUM, FIVE, FIVE, 5)
OPENING = RoundAnnouncement("c", "node1", 1, 1, 0, model(0).digest, "digits", bytes(32), 0, 5, 3, 8.0, None)


def member(study: Study = SUMMED) -> NodeCore:
    """Return node0, which has trained for round 1."""
    core = new_core(members=5, study=study)
    follow(core)
    core.on_entries_committed([commit(model(0, updates=0))], START)
    core.on_leader_statement(LeaderKeyAnnouncement("c", "node1", 1, bytes(32), bytes(256)), START, with_body=False)
    core.on_leader_statement(OPENING, START, with_body=False)
    core.participant.on_trained(FinishedUpdate(bytes(16), "digits", 1, model(0).digest), START)
    return core


def lock(core: NodeCore, locked: MaskedSum = LOCKED) -> None:
    core.on_entries_committed([Entry(1, 1, "data", msgspec.msgpack.encode(locked))], START)


def test_it_takes_part_in_a_roster_that_follows() -> None:
    assert member().validate_cohort(ROSTER) is None


@pytest.mark.parametrize(
    ("changes", "problem"),
    [
        ({"base": model(7).digest}, "not the study's newest model"),
        ({"study_digest": model(7).digest}, "its study says something else"),
        ({"round": 0}, "not one whose updates are to be summed"),
        ({"voters": FIVE[:4]}, "other members than this node knows"),
        ({"voters": (*FIVE, "node9")}, "other members than this node knows"),
        ({"members": ("node0", "node1")}, "too few"),
        ({"holders": FIVE[:2], "members": FIVE[:2]}, "too few"),
        ({"holders": (*FIVE, "node9")}, "are no voters"),
        ({"holders": FIVE[:3]}, "hold no shares"),
        ({"members": ("node1", "node0", "node2")}, "not in order"),
        ({"members": ("node0", "node0", "node0")}, "not in order"),
    ],
)
def test_it_refuses_one_that_does_not(changes: dict[str, object], problem: str) -> None:
    assert problem in (member().validate_cohort(replace(ROSTER, **changes)) or "")


def test_a_leader_leaves_out_nobody_if_the_study_needs_all() -> None:
    """Else it would learn from two sums what the site that is missing in one of them has."""
    needs_all = replace(SUMMED, rounds=replace(SUMMED.rounds, quorum=5))
    assert member().validate_cohort(replace(ROSTER, members=FIVE[:4])) is None
    whole = replace(ROSTER, study_digest=needs_all.digest)
    assert "too few" in (member(needs_all).validate_cohort(replace(whole, members=FIVE[:4])) or "")
    assert member(needs_all).validate_cohort(whole) is None


def test_it_can_not_tell_yet_what_a_later_round_is() -> None:
    assert member().validate_cohort(replace(ROSTER, round=2)) == ""


def test_it_masks_nothing_more_once_a_sum_of_the_round_is_committed() -> None:
    core = member()
    lock(core)
    assert "not one whose updates are to be summed" in (core.validate_cohort(replace(ROSTER, attempt=2)) or "")


def test_the_first_sum_of_a_round_is_the_only_one() -> None:
    core = member()
    lock(core)
    lock(core, replace(LOCKED, roster=bytes(32)))
    assert core.studies.masked_sum == LOCKED


def test_without_its_update_it_is_no_member() -> None:
    core = member()
    core.participant.on_update_lost(bytes(16), "damaged", START)
    assert "no finished update" in (core.validate_cohort(ROSTER) or "")
    assert core.validate_cohort(replace(ROSTER, members=FIVE[1:])) is None, "and holds shares all the same"


def test_it_sends_no_readable_update_whoever_leads() -> None:
    core = member()
    sealed = SealingParameters(bytes(256), deliver=True, encoding="float32")
    with pytest.raises(RemoteError, match="not to come together as the study digits says"):
        core.on_leader_statement(replace(OPENING, sealed=sealed), START, with_body=False)


def test_a_leader_can_not_skip_the_sum() -> None:
    core = member()
    core.on_entries_committed([commit(model(1))], START)
    assert core.studies.next_round == 1, "a model that no sum gave is left out by every node"
    lock(core)
    core.on_entries_committed([commit(model(1, roster=bytes(32)))], START)
    assert core.studies.next_round == 1, "nor one of another sum"
    core.on_entries_committed([commit(model(1, roster=ROSTER.id))], START)
    assert core.studies.next_round == 2


def test_it_vouches_for_no_other_model_than_its_own() -> None:
    core = member()
    lock(core)
    own, other = model(1).digest, model(1, "another").digest
    core.participant.on_sum_unmasked(own, START)
    core.on_model_stored(own, START)
    core.on_model_stored(other, START)
    lie = core.on_leader_statement(ModelProposal("c", "node1", 1, 1, 1, other, "opened"), START, with_body=False)
    assert [action.level for action in lie if isinstance(action, LogMessage)] == ["error"]
    assert not any(isinstance(action, SendToLeader) for action in lie)
    truth = core.on_leader_statement(ModelProposal("c", "node1", 1, 1, 1, own, "opened"), START, with_body=False)
    assert SendToLeader("node1", ModelStoredAck(1, 1, own)) in truth


def test_two_sums_on_one_model_have_the_updates_of_the_same_sites() -> None:
    core = member()
    lock(core)
    back = replace(model(1), digest=model(0).digest, rolled_back_to=0, updates=0, samples=0)
    core.on_entries_committed([commit(back)], START)
    again = replace(ROSTER, round=2)
    assert "of other sites" in (core.validate_cohort(replace(again, members=FIVE[:4])) or "")
    lock(core, replace(LOCKED, round=2, members=FIVE[:4]))
    assert core.studies.masked_sum is None
    lock(core, replace(LOCKED, round=2))
    assert core.studies.masked_sum is not None
    assert Studies.decode(core.studies.encode()).by_name["digits"].summed == {model(0).digest: FIVE}


def test_an_earlier_model_comes_back_only_as_what_it_is() -> None:
    core = member()
    for round_, base in ((1, 0), (2, 1)):
        locked = replace(LOCKED, round=round_, base=model(base).digest)
        lock(core, locked)
        core.on_entries_committed([commit(model(round_, roster=ROSTER.id))], START)
    lock(core, replace(LOCKED, round=3, base=model(2).digest))
    core.on_entries_committed([commit(replace(model(3, roster=ROSTER.id), digest=model(1).digest))], START)
    assert core.studies.next_round == 3
    back = replace(model(3), digest=model(1).digest, rolled_back_to=1, updates=0, samples=0)
    core.on_entries_committed([commit(back)], START)
    assert core.studies.next_round == 4


def test_a_locked_sum_is_stored_as_it_comes() -> None:
    core = member()
    actions = core.on_leader_statement(ModelProposal("c", "node1", 1, 1, 1, SUM, "sum"), START, with_body=True)
    assert StoreProposal(SUM) in actions
