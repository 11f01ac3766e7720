"""Scheduling of several studies on the leader."""

from typing import Literal

import pytest
from msgspec.structs import replace

from appliance.common.settings import Rounds
from appliance.exchange.sealed import actions as sealed
from appliance.node.core import NodeCore
from appliance.protocol.messages import Participation
from appliance.protocol.requests import SetApproval, SetStudyState, StartStudy
from appliance.rounds import actions as do
from appliance.rounds.aggregator_state import AggregatorPhase
from tests.unit.node.cores import (
    START,
    STUDY,
    ask,
    at,
    close_round,
    commit,
    follow,
    lead,
    leading_from,
    new_core,
    removed,
    statements,
)
from tests.unit.rounds.entries import FIRST, model

OTHER = replace(STUDY, name="other")


def _both(core: NodeCore) -> None:
    """Commit the first study's initial model, then start a second study that all members approve."""
    decisions = [ask(SetApproval("other", OTHER.digest, approves=True), f"node{index}") for index in (1, 2)]
    core.on_entries_committed([commit(model(0)), ask(StartStudy(OTHER, FIRST), "node0"), *decisions], START)


def test_idle_leader_starts_study_once_it_is_approved() -> None:
    core = new_core(study=None, stored=frozenset({FIRST.digest}))
    lead(core)
    core.aggregator.on_key_ready(1, bytes(32), bytes(256), START)
    assert core.aggregator.wait_reason.reason == "waiting for a study: p2pfl-node study list"
    assert do.RestoreModel(1, 0, FIRST.digest) not in core.on_entries_committed([ask(StartStudy(STUDY, FIRST))], START)
    approval = SetApproval(STUDY.name, STUDY.digest, approves=True)
    assert do.RestoreModel(1, 0, FIRST.digest) in core.on_entries_committed([ask(approval, "node2")], START)


@pytest.mark.parametrize("to", ["pause", "stop", "delete"])
def test_next_study_starts_when_current_one_ends(to: Literal["pause", "stop", "delete"]) -> None:
    core = new_core(stored=frozenset({FIRST.digest}))
    _both(core)
    lead(core)
    core.aggregator.on_key_ready(1, bytes(32), bytes(256), START)
    assert core.aggregator.phase is AggregatorPhase.COLLECTING
    actions = core.on_entries_committed([ask(SetStudyState("digits", to))], START)
    assert do.GenerateLeaderKey(1) in actions
    assert do.RestoreModel(1, 1, FIRST.digest) in core.aggregator.on_key_ready(1, b"2" * 32, bytes(256), START)


def test_leader_continues_when_study_of_its_proposal_is_deleted() -> None:
    core = new_core(members=1)
    leading_from(core, 2)
    made = close_round(core, 0.5)
    [proposed] = [action.model for action in made if isinstance(action, do.Propose)]
    entries = [ask(SetStudyState("digits", "delete")), ask(StartStudy(OTHER, FIRST), "node0"), commit(proposed, 2)]
    actions = core.on_entries_committed(entries, START)
    assert do.GenerateLeaderKey(2) in actions
    assert core.aggregator.plan is not None
    assert (core.aggregator.plan.study, core.aggregator.plan.round) == (OTHER, 3)


@pytest.mark.parametrize("deadline_s", [8.0, 600.0])
def test_study_with_too_few_sites_yields_to_next_study(deadline_s: float) -> None:
    core = new_core(study=replace(STUDY, rounds=Rounds(deadline_s=deadline_s)), stored=frozenset({FIRST.digest}))
    _both(core)
    lead(core)
    core.aggregator.on_live_peers_changed(frozenset({"node1", "node2"}), START)
    notes: list[str] = []
    for second in range(20):
        core.aggregator.on_key_ready(1, bytes(32), bytes(256), at(second))
        core.aggregator.on_collector_event(sealed.TokenKeyCreated(bytes(256)), at(second), for_round=(1, 1))
        for member in ("node1", "node2"):
            core.aggregator.on_member_message(member, Participation(1, 1, "task"), at(second))
        notes += [action.text for action in core.tick(at(second)) if isinstance(action, do.LogMessage)]
    assert notes[-1].startswith("study digits is blocked")
    assert "too few sites" in notes[-1]
    assert core.aggregator.plan is not None
    assert core.aggregator.plan.study == OTHER


def test_node_trains_after_snapshot_whose_latest_study_is_deleted() -> None:
    source = new_core()
    _both(source)
    others = replace(model(1), study="other", version=0, digest=FIRST.digest, base=None)
    source.on_entries_committed([commit(others), ask(SetStudyState("other", "delete"))], START)
    core = new_core(study=None, stored=frozenset({model(0).digest}))
    core.restore(source.snapshot(), START)
    follow(core, "node1", 1)
    announcement, opening, _ = statements("node1", 1)
    core.on_leader_statement(announcement, START, with_body=False)
    actions = core.on_leader_statement(replace(opening, round=2), START, with_body=False)
    assert do.Train(2, model(0).digest, "digits", "train") in actions


def test_models_of_deleted_study_are_pruned() -> None:
    core = new_core()
    core.on_model_stored(model(0).digest, START)
    core.on_entries_committed([commit(model(0), 1)], START)
    assert removed(core.on_entries_committed([ask(SetStudyState("digits", "delete"))], START)) == {model(0).digest}


def test_model_being_restored_survives_study_deletion() -> None:
    """In a chaos test, the model was pruned, so the leader resigned and showed a fault until it led again."""
    core = new_core(stored=frozenset({FIRST.digest}))
    _both(core)
    lead(core)
    core.aggregator.on_key_ready(1, bytes(32), bytes(256), START)
    core.on_entries_committed([ask(SetStudyState("digits", "delete"))], START)
    core.aggregator.on_key_ready(1, b"2" * 32, bytes(256), START)
    assert core.aggregator.phase is AggregatorPhase.AGGREGATING
    assert FIRST.digest not in removed(core.on_entries_committed([ask(SetStudyState("other", "delete"))], START))
    proposed = replace(model(1), study="other", version=0, digest=FIRST.digest, base=None)
    assert removed(core.on_entries_committed([commit(proposed)], START)) == {FIRST.digest}, "the entry is ignored"
