"""An honest member's checks against a leader that tries to unmask several sums (docs/internals/protocol.md, 6)."""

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
SUM = compute_digest(b"the masked sum")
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


def test_valid_cohort_is_accepted() -> None:
    assert member().validate_cohort(ROSTER) is None


@pytest.mark.parametrize(
    ("changes", "problem"),
    [
        ({"base": model(7).digest}, "latest model"),
        ({"study_digest": model(7).digest}, "study definition"),
        ({"round": 0}, "its round"),
        ({"voters": FIVE[:4]}, "voters differ"),
        ({"voters": (*FIVE, "node9")}, "voters differ"),
        ({"members": ("node0", "node1")}, "too few"),
        ({"holders": FIVE[:2], "members": FIVE[:2]}, "too few"),
        ({"holders": (*FIVE, "node9")}, "holders are voters"),
        ({"holders": FIVE[:3]}, "members are share holders"),
        ({"members": ("node1", "node0", "node2")}, "sorted"),
        ({"members": ("node0", "node0", "node0")}, "unique"),
    ],
)
def test_invalid_cohort_is_rejected_with_reason(changes: dict[str, object], problem: str) -> None:
    assert problem in (member().validate_cohort(replace(ROSTER, **changes)) or "")


def test_partial_cohort_is_rejected_if_quorum_is_all_sites() -> None:
    """Otherwise the difference between two sums would reveal the omitted site's update to the leader."""
    needs_all = replace(SUMMED, rounds=replace(SUMMED.rounds, quorum=5))
    assert member().validate_cohort(replace(ROSTER, members=FIVE[:4])) is None
    whole = replace(ROSTER, study_digest=needs_all.digest)
    assert "too few" in (member(needs_all).validate_cohort(replace(whole, members=FIVE[:4])) or "")
    assert member(needs_all).validate_cohort(whole) is None


def test_cohort_of_future_round_is_undecided() -> None:
    assert member().validate_cohort(replace(ROSTER, round=2)) == ""


def test_new_cohort_is_rejected_once_masked_sum_is_committed() -> None:
    core = member()
    lock(core)
    assert "its round" in (core.validate_cohort(replace(ROSTER, attempt=2)) or "")


def test_second_masked_sum_of_round_is_ignored() -> None:
    core = member()
    lock(core)
    lock(core, replace(LOCKED, roster=bytes(32)))
    assert core.studies.masked_sum == LOCKED


def test_node_without_update_rejects_cohort_membership() -> None:
    core = member()
    core.participant.on_update_lost(bytes(16), "damaged", START)
    assert "no finished update" in (core.validate_cohort(ROSTER) or "")
    assert core.validate_cohort(replace(ROSTER, members=FIVE[1:])) is None, "it can still be a share holder"


def test_sealed_announcement_is_rejected_for_secagg_study() -> None:
    core = member()
    sealed = SealingParameters(bytes(256), deliver=True, encoding="float32")
    with pytest.raises(RemoteError, match=r"exchange does not match .* digits"):
        core.on_leader_statement(replace(OPENING, sealed=sealed), START, with_body=False)


def test_model_is_ignored_without_matching_masked_sum() -> None:
    core = member()
    core.on_entries_committed([commit(model(1))], START)
    assert core.studies.next_round == 1, "a model without a masked sum is ignored"
    lock(core)
    core.on_entries_committed([commit(model(1, roster=bytes(32)))], START)
    assert core.studies.next_round == 1, "a model from another cohort's sum is ignored"
    core.on_entries_committed([commit(model(1, roster=ROSTER.id))], START)
    assert core.studies.next_round == 2


def test_node_acknowledges_only_model_that_it_unmasked() -> None:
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


def test_second_sum_on_same_base_requires_same_cohort() -> None:
    core = member()
    lock(core)
    back = replace(model(1), digest=model(0).digest, rolled_back_to=0, updates=0, samples=0)
    core.on_entries_committed([commit(back)], START)
    again = replace(ROSTER, round=2)
    assert "different set of sites" in (core.validate_cohort(replace(again, members=FIVE[:4])) or "")
    lock(core, replace(LOCKED, round=2, members=FIVE[:4]))
    assert core.studies.masked_sum is None
    lock(core, replace(LOCKED, round=2))
    assert core.studies.masked_sum is not None
    assert Studies.decode(core.studies.encode()).by_name["digits"].cohorts == {model(0).digest: FIVE}


def test_earlier_model_is_accepted_again_only_as_rollback() -> None:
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


def test_proposed_masked_sum_is_stored() -> None:
    core = member()
    actions = core.on_leader_statement(ModelProposal("c", "node1", 1, 1, 1, SUM, "sum"), START, with_body=True)
    assert StoreProposal(SUM) in actions
