"""Scheduling of several studies on the leader."""

from typing import Literal

import pytest
from msgspec.structs import replace

from appliance.federation.rounds import actions as do
from appliance.federation.rounds import aggregator_waits
from appliance.federation.rounds.aggregator_state import AggregatorPhase
from appliance.federation.rounds.core import NodeCore
from appliance.federation.rounds.exchange_interfaces import FinishedUpdate
from appliance.protocol.operator_requests import SetApproval, SetStudyState, StartStudy
from appliance.protocol.settings import Rounds
from tests.unit.federation.rounds.cores import (
    START,
    STUDY,
    at,
    change_entry,
    close_round,
    commit,
    finish_training,
    follow,
    hear_from_leader,
    lead,
    lead_after_round,
    new_core,
    removed_models,
)
from tests.unit.federation.rounds.entries import INITIAL_MODEL, model, site_work

OTHER = replace(STUDY, name="other")


def _start_second_study(core: NodeCore) -> None:
    """Commit the first study's initial model, then start a second study that all members approve."""
    decisions = [change_entry(SetApproval("other", OTHER.digest, approves=True), f"node{index}") for index in (1, 2)]
    core.on_entries_committed(
        [commit(model(0)), change_entry(StartStudy(OTHER, INITIAL_MODEL), "node0"), *decisions], START
    )


def _lead_two_studies(core: NodeCore) -> None:
    """Make node0 lead two studies whose initial models are committed."""
    _start_second_study(core)
    initial = replace(model(1), study="other", version=0, digest=INITIAL_MODEL.digest, base=None)
    core.on_entries_committed([commit(initial)], START)
    lead(core)
    core.aggregator.on_key_ready(1, bytes(32), bytes(256), START)


def _collected_study(core: NodeCore) -> str | None:
    current = core.aggregator.round_in(AggregatorPhase.COLLECTING)
    return None if current is None else current.plan.study.name


def test_idle_leader_starts_study_once_it_is_approved() -> None:
    core = new_core(study=None, stored=frozenset({INITIAL_MODEL.digest}))
    lead(core)
    core.aggregator.on_key_ready(1, bytes(32), bytes(256), START)
    assert aggregator_waits.wait_reason(core.aggregator).reason == "waiting for a study: p2pfl-node study list"
    assert do.RestoreModel(1, 0, INITIAL_MODEL.digest) not in core.on_entries_committed(
        [change_entry(StartStudy(STUDY, INITIAL_MODEL))], START
    )
    approval = SetApproval(STUDY.name, STUDY.digest, approves=True)
    assert do.RestoreModel(1, 0, INITIAL_MODEL.digest) in core.on_entries_committed(
        [change_entry(approval, "node2")], START
    )


@pytest.mark.parametrize("to", ["pause", "stop", "delete"])
def test_next_exchange_opens_when_study_of_the_open_one_ends(to: Literal["pause", "stop", "delete"]) -> None:
    core = new_core(stored=frozenset({INITIAL_MODEL.digest}))
    _lead_two_studies(core)
    finish_training(core, "digits")
    finish_training(core, "other")
    assert _collected_study(core) == "digits"

    actions = core.on_entries_committed([change_entry(SetStudyState("digits", to))], START)
    assert do.GenerateLeaderKey(1) in actions
    core.aggregator.on_key_ready(1, b"2" * 32, bytes(256), START)
    assert _collected_study(core) == "other"


def test_initial_model_is_committed_while_sites_train_another_study() -> None:
    core = new_core(stored=frozenset({INITIAL_MODEL.digest}))
    _start_second_study(core)
    assert do.Train(1, model(0).digest, "digits", "train") in lead(core)
    assert do.RestoreModel(1, 1, INITIAL_MODEL.digest) in core.aggregator.on_key_ready(1, bytes(32), bytes(256), START)


def test_exchange_whose_updates_do_not_arrive_gives_way_to_another() -> None:
    core = new_core(study=replace(STUDY, rounds=Rounds(deadline_s=600.0)), stored=frozenset({INITIAL_MODEL.digest}))
    _lead_two_studies(core)
    finish_training(core, "digits")
    finish_training(core, "other")
    core.tick(at(aggregator_waits.STALL_TIMEOUT_S - 1))
    assert _collected_study(core) == "digits"

    now = at(aggregator_waits.STALL_TIMEOUT_S)
    core.tick(now)
    core.aggregator.on_key_ready(1, b"2" * 32, bytes(256), now)
    assert _collected_study(core) == "other"


def test_leader_continues_when_study_of_its_proposal_is_deleted() -> None:
    core = new_core(members=1)
    lead_after_round(core, 2)
    closing_actions = close_round(core, 0.5)
    [proposed] = [action.model for action in closing_actions if isinstance(action, do.Propose)]
    entries = [
        change_entry(SetStudyState("digits", "delete")),
        change_entry(StartStudy(OTHER, INITIAL_MODEL), "node0"),
        commit(proposed, 2),
    ]
    actions = core.on_entries_committed(entries, START)
    assert do.GenerateLeaderKey(2) in actions
    assert core.aggregator.plan is not None
    assert (core.aggregator.plan.study, core.aggregator.plan.round) == (OTHER, 3)


def test_study_with_too_few_sites_does_not_delay_another() -> None:
    core = new_core(stored=frozenset({INITIAL_MODEL.digest}))
    _lead_two_studies(core)
    core.on_live_peers_changed(frozenset({"node1", "node2"}), START)
    failed = site_work(core.plan_for("digits"), absence="task")
    finished = site_work(core.plan_for("other"), state="finished")
    for member in ("node1", "node2"):
        core.on_site_work(member, replace(failed, studies=failed.studies | finished.studies), START)
    assert core.board.is_blocked(core.board.rounds["digits"])

    core.on_trained(FinishedUpdate(bytes(16), "other", 2, INITIAL_MODEL.digest), START)
    assert _collected_study(core) == "other"


def test_node_trains_after_snapshot_whose_latest_study_is_deleted() -> None:
    source = new_core()
    _start_second_study(source)
    other_model = replace(model(1), study="other", version=0, digest=INITIAL_MODEL.digest, base=None)
    source.on_entries_committed([commit(other_model), change_entry(SetStudyState("other", "delete"))], START)
    core = new_core(study=None, stored=frozenset({model(0).digest}))
    core.restore(source.snapshot(), START)
    follow(core, "node1", 1)
    assert do.Train(2, model(0).digest, "digits", "train") in hear_from_leader(core)


def test_models_of_deleted_study_are_pruned() -> None:
    core = new_core()
    core.on_model_stored(model(0).digest, START)
    core.on_entries_committed([commit(model(0), 1)], START)
    assert removed_models(core.on_entries_committed([change_entry(SetStudyState("digits", "delete"))], START)) == {
        model(0).digest
    }


def test_model_being_restored_survives_study_deletion() -> None:
    """In a chaos test, the model was pruned, so the leader resigned and showed a fault until it led again."""
    core = new_core(stored=frozenset({INITIAL_MODEL.digest}))
    _start_second_study(core)
    lead(core)
    core.aggregator.on_key_ready(1, bytes(32), bytes(256), START)
    core.on_entries_committed([change_entry(SetStudyState("digits", "delete"))], START)
    assert core.aggregator.phase is AggregatorPhase.AGGREGATING
    assert INITIAL_MODEL.digest not in removed_models(
        core.on_entries_committed([change_entry(SetStudyState("other", "delete"))], START)
    )
    proposed = replace(model(1), study="other", version=0, digest=INITIAL_MODEL.digest, base=None)
    assert removed_models(core.on_entries_committed([commit(proposed)], START)) == {INITIAL_MODEL.digest}, (
        "the entry is ignored"
    )
