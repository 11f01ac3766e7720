"""An honest member's checks against a leader that tries to unmask several sums (docs/internals/protocol.md, 6)."""

import msgspec
import pytest
from msgspec.structs import replace

from appliance.cluster.raft.messages import Entry
from appliance.common.errors import RemoteError
from appliance.common.ids import compute_digest
from appliance.federation.rounds.actions import LogMessage, SendToLeader, StoreProposal
from appliance.federation.rounds.core import NodeCore
from appliance.federation.rounds.exchange_interfaces import FinishedUpdate
from appliance.federation.secagg.cohort_validation import UNDECIDED, LocalView, cohort_errors, validate_cohort
from appliance.federation.studies.state_machine import Studies
from appliance.protocol.messages import (
    LeaderKeyAnnouncement,
    ModelProposal,
    ModelStoredAck,
    RoundAnnouncement,
    SealingParameters,
)
from appliance.protocol.model_metadata import MaskedSum, Norms, SiteReport
from appliance.protocol.operator_requests import SetStudyState
from appliance.protocol.secagg_messages import Cohort
from appliance.protocol.settings import Delivery, Privacy
from appliance.protocol.study import Study
from tests.unit.federation.rounds.cores import START, STUDY, change_entry, commit, follow, new_core
from tests.unit.federation.rounds.entries import model

FIVE = tuple(f"node{number}" for number in range(5))
SECAGG_STUDY = replace(STUDY, privacy=Privacy("sum"), delivery=Delivery())
COHORT = Cohort(
    "c", "node1", 1, "digits", SECAGG_STUDY.digest, 1, 1, model(0).digest, FIVE, FIVE, FIVE, owners=("node1",)
)
SUM_DIGEST = compute_digest(b"the masked sum")
MASKED_SUM = MaskedSum("digits", 1, 1, "node1", model(0).digest, COHORT.id, SUM_DIGEST, FIVE, FIVE, 5)
ANNOUNCEMENT = RoundAnnouncement("c", "node1", 1, 1, 0, model(0).digest, "digits", bytes(32), 0, 5, 3, 8.0, None)


def trained_member(study: Study = SECAGG_STUDY) -> NodeCore:
    """Return node0, which has trained for round 1."""
    core = new_core(members=5, study=study)
    follow(core)
    core.on_entries_committed([commit(model(0, updates=0))], START)
    core.on_leader_statement(LeaderKeyAnnouncement("c", "node1", 1, bytes(32), bytes(256)), START, with_body=False)
    core.on_leader_statement(ANNOUNCEMENT, START, with_body=False)
    core.participant.on_trained(FinishedUpdate(bytes(16), "digits", 1, model(0).digest), START)
    return core


def commit_sum(core: NodeCore, masked_sum: MaskedSum = MASKED_SUM) -> None:
    core.on_entries_committed([Entry(1, 1, "data", msgspec.msgpack.encode(masked_sum))], START)


def test_validation_only_sites_do_not_count_towards_cohort_size() -> None:
    study = replace(SECAGG_STUDY, rounds=replace(STUDY.rounds, validation_only=FIVE[3:]))
    core, cohort = trained_member(study), replace(COHORT, study_digest=study.digest)
    assert validate_cohort(core, replace(cohort, members=FIVE[:3])) is None
    assert "too few" in validate_cohort(core, replace(cohort, members=(*FIVE[:2], *FIVE[3:])))


def test_valid_cohort_is_accepted() -> None:
    assert validate_cohort(trained_member(), COHORT) is None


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
    assert problem in (validate_cohort(trained_member(), replace(COHORT, **changes)) or "")


REPORTS = {name: SiteReport(100 + number) for number, name in enumerate(FIVE)}


@pytest.mark.parametrize(
    ("site_metrics", "reports", "is_valid"),
    [
        ("shared", REPORTS, True),
        ("shared", REPORTS | {"node0": SiteReport(1)}, False),
        ("shared", REPORTS | {"node1": SiteReport(101, min_limits=Norms(1e9))}, False),
        ("shared", REPORTS | {"node9": SiteReport(1)}, False),
        ("shared", {name: REPORTS[name] for name in FIVE[:4]}, False),
        ("shared", dict(reversed(REPORTS.items())), False),
        ("shared", {}, False),
        ("shared", msgspec.UNSET, False),
        (msgspec.UNSET, REPORTS, False),
    ],
)
def test_cohort_must_have_each_members_report_unchanged(site_metrics: object, reports: object, is_valid: bool) -> None:
    study = replace(SECAGG_STUDY, privacy=Privacy("sum", site_metrics=site_metrics))
    studies = trained_member(study).studies
    update = FinishedUpdate(bytes(16), "digits", 1, model(0).digest, report=REPORTS["node0"])
    cohort = replace(COHORT, study_digest=study.digest, encoding=2, reports=reports, owners=FIVE)
    assert any(cohort_errors(cohort, LocalView("node0", frozenset(FIVE), studies, update))) is not is_valid


def test_partial_cohort_is_rejected_if_quorum_is_all_sites() -> None:
    """Otherwise the difference between two sums would reveal the omitted site's update to the leader."""
    needs_all = replace(SECAGG_STUDY, rounds=replace(SECAGG_STUDY.rounds, quorum=5))
    assert validate_cohort(trained_member(), replace(COHORT, members=FIVE[:4])) is None
    full_cohort = replace(COHORT, study_digest=needs_all.digest)
    assert "too few" in (validate_cohort(trained_member(needs_all), replace(full_cohort, members=FIVE[:4])) or "")
    assert validate_cohort(trained_member(needs_all), full_cohort) is None


def test_cohort_of_future_round_is_undecided() -> None:
    assert validate_cohort(trained_member(), replace(COHORT, round=2)) == ""


def test_new_cohort_is_rejected_once_masked_sum_is_committed() -> None:
    core = trained_member()
    commit_sum(core)
    assert "its round" in (validate_cohort(core, replace(COHORT, attempt=2)) or "")


def test_second_masked_sum_of_round_is_ignored() -> None:
    core = trained_member()
    commit_sum(core)
    commit_sum(core, replace(MASKED_SUM, roster=bytes(32)))
    assert core.studies.masked_sum == MASKED_SUM


def test_node_without_update_rejects_cohort_membership() -> None:
    core = trained_member()
    core.participant.on_update_lost(bytes(16), "damaged", START)
    assert "no finished update" in (validate_cohort(core, COHORT) or "")
    assert validate_cohort(core, replace(COHORT, members=FIVE[1:])) is None, "it can still be a share holder"


def test_sealed_announcement_is_rejected_for_secagg_study() -> None:
    core = trained_member()
    sealed = SealingParameters(bytes(256), deliver=True, encoding="float32")
    with pytest.raises(RemoteError, match=r"exchange does not match .* digits"):
        core.on_leader_statement(replace(ANNOUNCEMENT, sealed=sealed), START, with_body=False)


def test_model_is_ignored_without_matching_masked_sum() -> None:
    core = trained_member()
    core.on_entries_committed([commit(model(1))], START)
    assert core.studies.next_round == 1, "a model without a masked sum is ignored"
    commit_sum(core)
    core.on_entries_committed([commit(model(1, roster=bytes(32)))], START)
    assert core.studies.next_round == 1, "a model from another cohort's sum is ignored"
    core.on_entries_committed([commit(model(1, roster=COHORT.id))], START)
    assert core.studies.next_round == 2


def test_sum_of_a_deleted_study_does_not_contradict_the_next_proposal() -> None:
    core = trained_member()
    commit_sum(core)
    core.participant.on_sum_unmasked(model(1).digest, START)
    core.on_entries_committed([change_entry(SetStudyState("digits", "delete"))], START)

    proposal = ModelProposal("c", "node1", 1, 1, 1, model(1, "another").digest, "opened")
    actions = core.on_leader_statement(proposal, START, with_body=False)
    assert not any(isinstance(action, LogMessage) for action in actions)


def test_node_acknowledges_only_model_that_it_unmasked() -> None:
    core = trained_member()
    commit_sum(core)
    own, other = model(1).digest, model(1, "another").digest
    core.participant.on_sum_unmasked(own, START)
    core.on_model_stored(own, START)
    core.on_model_stored(other, START)
    on_wrong_model = core.on_leader_statement(
        ModelProposal("c", "node1", 1, 1, 1, other, "opened"), START, with_body=False
    )
    assert [action.level for action in on_wrong_model if isinstance(action, LogMessage)] == ["error"]
    assert not any(isinstance(action, SendToLeader) for action in on_wrong_model)
    on_own_model = core.on_leader_statement(ModelProposal("c", "node1", 1, 1, 1, own, "opened"), START, with_body=False)
    assert SendToLeader("node1", ModelStoredAck(1, 1, own)) in on_own_model


def test_second_sum_on_same_base_requires_same_cohort() -> None:
    core = trained_member()
    commit_sum(core)
    rollback = replace(model(1), digest=model(0).digest, rolled_back_to=0, updates=0, samples=0)
    core.on_entries_committed([commit(rollback)], START)
    next_cohort = replace(COHORT, round=2)
    assert "different set of sites" in (validate_cohort(core, replace(next_cohort, members=FIVE[:4])) or "")
    commit_sum(core, replace(MASKED_SUM, round=2, members=FIVE[:4], absent={"node4": "late"}))
    assert core.studies.masked_sum is None
    commit_sum(core, replace(MASKED_SUM, round=2))
    assert core.studies.masked_sum is not None
    assert Studies.decode(core.studies.encode()).by_name["digits"].cohorts == {model(0).digest: FIVE}


def test_replay_of_protocol_1_accepts_an_earlier_model_again_only_as_rollback() -> None:
    core = trained_member()
    core.studies.protocol = 1
    for round_, base in ((1, 0), (2, 1)):
        masked_sum = replace(MASKED_SUM, round=round_, base=model(base).digest)
        commit_sum(core, masked_sum)
        core.on_entries_committed([commit(model(round_, roster=COHORT.id))], START)
    commit_sum(core, replace(MASKED_SUM, round=3, base=model(2).digest))
    core.on_entries_committed([commit(replace(model(3, roster=COHORT.id), digest=model(1).digest))], START)
    assert core.studies.next_round == 3
    rollback = replace(model(3), digest=model(1).digest, rolled_back_to=1, updates=0, samples=0)
    core.on_entries_committed([commit(rollback)], START)
    assert core.studies.next_round == 4


def test_proposed_masked_sum_is_stored() -> None:
    core = trained_member()
    actions = core.on_leader_statement(ModelProposal("c", "node1", 1, 1, 1, SUM_DIGEST, "sum"), START, with_body=True)
    assert StoreProposal(SUM_DIGEST) in actions


@pytest.mark.parametrize(
    ("owners", "is_valid"),
    [
        (("node0", "node2"), True),
        (("node1",), True),  # the leader, though it is not a member
        (("node0", "node4"), False),
        (("node0", "node0"), False),
        ((), False),
    ],
)
def test_shard_owners_must_be_distinct_members_or_the_leader(owners, is_valid):
    cohort = replace(COHORT, members=("node0", "node2", "node3"), owners=owners)
    assert (validate_cohort(trained_member(), cohort) is None) is is_valid


def test_node_joins_no_cohort_before_the_upgrade():
    core = trained_member()
    core.studies.protocol -= 1
    assert validate_cohort(core, COHORT) == UNDECIDED
