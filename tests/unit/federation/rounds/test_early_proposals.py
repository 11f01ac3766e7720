"""Each condition under which the leader waits for acknowledgements before it appends a result."""

from dataclasses import replace
from unittest import mock

import msgspec
import pytest

from appliance.common.ids import Monotonic
from appliance.federation.rounds.aggregator_state import RollbackTarget
from appliance.federation.rounds.early_proposals import QUICK_S, EarlyProposals
from appliance.federation.rounds.round_members import RoundMembers
from appliance.protocol.model_metadata import RoundTimes
from appliance.protocol.settings import Privacy
from tests.unit.federation.rounds.entries import model, round_plan, round_state

MEMBERS = frozenset("abc")
NOW = Monotonic(50.0)


def unmasked_round(exchange="sum", transfer_s=1.0, rollback=None):
    plan = round_plan(model(4))
    study = msgspec.structs.replace(plan.study, privacy=Privacy(exchange))
    return round_state(
        replace(plan, study=study),
        NOW,
        stored_by={"a", "b"},
        rollback=rollback,
        replicating_at=NOW,
        sum_times=RoundTimes(training_s=1.0, transfer_s=transfer_s),
    )


def is_allowed(round_, *, are_entries_validated=True, previous_commit_s=1.0, live="bc"):
    membership = RoundMembers("a", MEMBERS, lambda *_: True)
    membership.set_live(frozenset(live), NOW)
    proposals = EarlyProposals(are_entries_validated=are_entries_validated)
    proposals.on_committed(unmasked_round(), Monotonic(NOW + previous_commit_s))
    return proposals.allows(round_, membership, NOW)


def test_result_of_a_quick_sum_is_proposed_early():
    assert is_allowed(unmasked_round())


@pytest.mark.parametrize(
    "change",
    [{"exchange": "sealed"}, {"transfer_s": QUICK_S}, {"rollback": RollbackTarget(model(3), "worse")}],
    ids=["sealed", "long transfer", "rollback"],
)
def test_other_results_wait(change):
    assert not is_allowed(unmasked_round(**change))


@pytest.mark.parametrize(
    "change",
    [{"are_entries_validated": False}, {"previous_commit_s": QUICK_S}, {"live": "c"}],
    ids=["raftos", "slow commit", "quick member is down"],
)
def test_result_waits_unless_signatures_are_expected_soon(change):
    assert not is_allowed(unmasked_round(), **change)


@pytest.mark.parametrize(
    ("previous_bytes", "sum_bytes", "is_early"),
    [(20, 4096, True), (20, 4097, False), (10_000, 20_000, True), (10_000, 20_001, False)],
)
def test_much_larger_sum_and_its_model_wait(previous_bytes, sum_bytes, is_early):
    membership = RoundMembers("a", MEMBERS, lambda *_: True)
    membership.set_live(frozenset("bc"), NOW)
    proposals = EarlyProposals(are_entries_validated=True)
    previous_sum = replace(unmasked_round(), collector=mock.Mock(), sum_bytes=previous_bytes)
    proposals.on_committed(previous_sum, NOW)
    proposals.on_committed(unmasked_round(), NOW)

    next_sum = replace(previous_sum, sum_bytes=sum_bytes)
    assert proposals.allows(next_sum, membership, NOW) is is_early
    proposals.on_committed(next_sum, NOW)
    assert proposals.allows(unmasked_round(), membership, NOW) is is_early
    assert proposals.allows(next_sum, membership, NOW)
