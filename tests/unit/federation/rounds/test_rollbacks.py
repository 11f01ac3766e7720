"""Rollback to an earlier model: at an operator's request, or because the latest model is much worse than the best."""

import pytest

from appliance.common.errors import OperatorError
from appliance.federation.rounds import actions as do
from appliance.federation.rounds.aggregator_state import AggregationResult, AggregatorPhase
from appliance.federation.sealed import actions as sealed
from appliance.federation.sealed.actions import UpdateDecrypted
from appliance.protocol.messages import ModelProposal
from appliance.protocol.model_metadata import GlobalModel, Metrics
from appliance.protocol.settings import Models
from tests.unit.federation.rounds.cores import (
    AUTO_ROLLBACK_STUDY,
    START,
    close_round,
    commit,
    finish_training,
    follow,
    lead_after_round,
    new_core,
    opened_rounds,
    removed_models,
)
from tests.unit.federation.rounds.entries import model


def rollback(version: int, to: int) -> GlobalModel:
    """Return the entry that makes an earlier model the head again."""
    return model(version, f"m{to}", base=f"m{version - 1}", rolled_back_to=to, updates=0, samples=0)


def test_impossible_rollback_is_rejected_with_reason() -> None:
    core = new_core(models=Models(keep=3))
    with pytest.raises(OperatorError, match=r"version 0 .*not in .*lineage"):
        core.roll_back(0, START)
    lead_after_round(core, 5)
    for version, reason in {
        9: "version 9 is not in the lineage",
        5: "already identical to version 5",
        1: "version 1 is not stored",
    }.items():
        with pytest.raises(OperatorError, match=reason):
            core.roll_back(version, START)
    assert do.RestoreModel(2, 6, model(3).digest) in core.roll_back(3, START)
    with pytest.raises(OperatorError, match="version 3 is in progress"):
        core.roll_back(4, START)


def test_rollback_is_rejected_during_leadership_transfer() -> None:
    core = new_core()
    lead_after_round(core, 2)
    core.resign(START)
    with pytest.raises(OperatorError, match="leadership transfer"):
        core.roll_back(1, START)


def test_next_round_starts_from_restored_model() -> None:
    core = new_core()
    lead_after_round(core, 2)
    core.roll_back(1, START)
    core.on_model_stored(model(1).digest, START)
    core.aggregator.on_aggregated(2, 3, AggregationResult(model(1).digest), START)
    actions = core.on_entries_committed([commit(rollback(3, 1), 2)], START)
    assert do.Train(4, model(1).digest, "digits", "train") in actions
    assert opened_rounds(finish_training(core)) == [(4, model(1).digest)]
    assert core.aggregator.rollback is None


def test_round_does_not_open_before_its_updates_after_a_failed_rollback() -> None:
    core = new_core()
    lead_after_round(core, 2)
    core.aggregator.on_collector_event(sealed.TokenKeyCreated(bytes(256)), START, for_round=(2, 3))
    for site in range(3):
        update = UpdateDecrypted(site, site.to_bytes(16), site.to_bytes(32), 3, model(2).digest, 10, "")
        core.aggregator.on_collector_event(update, START)
    core.roll_back(1, START)
    core.on_model_stored(model(3).digest, START)
    assert do.RestoreModel(2, 4, model(1).digest) in core.on_entries_committed([commit(model(3, term=2), 2)], START)

    core.aggregator.on_aggregation_failed(2, 4, "the model is corrupt", START)
    assert opened_rounds(core.aggregator.on_key_ready(2, b"2" * 32, bytes(256), START)) == []
    assert opened_rounds(finish_training(core)) == [(4, model(3).digest)]


def test_rollback_target_is_retained_while_earlier_round_commits() -> None:
    """That commit moves the target out of the retention window, and decides this leader's other proposals."""
    core = new_core(members=1, models=Models(keep=2))
    lead_after_round(core, 2)
    core.aggregator.on_collector_event(sealed.TokenKeyCreated(bytes(256)), START, for_round=(2, 3))
    core.aggregator.on_collector_event(UpdateDecrypted(1, bytes(16), bytes(32), 3, model(2).digest, 10, ""), START)
    assert core.aggregator.phase is AggregatorPhase.AGGREGATING
    core.roll_back(1, START)
    core.on_model_stored(model(3).digest, START)
    core.aggregator.on_aggregated(2, 3, AggregationResult(model(3).digest), START)
    actions = core.on_entries_committed([commit(model(3, term=2), 2)], START)
    assert do.RestoreModel(2, 4, model(1).digest) in actions
    assert model(1).digest not in removed_models(actions)
    assert core.stored == {model(version).digest for version in (1, 2, 3)}


def test_acknowledged_rollback_target_is_retained_until_decided() -> None:
    """Invariant 3: the leader counts on this copy, though entries that a slow node applies later would prune it."""
    core = new_core(models=Models(keep=2))
    for round_ in range(2):
        core.on_model_stored(model(round_).digest, START)
        core.on_entries_committed([commit(model(round_))], START)
    follow(core, "node1", 1)
    [ack] = core.on_leader_statement(ModelProposal("c", "node1", 1, 4, 4, model(0).digest), START, with_body=False)
    assert isinstance(ack, do.SendToLeader)
    for round_ in (2, 3):
        core.on_model_stored(model(round_).digest, START)
        assert model(0).digest not in removed_models(core.on_entries_committed([commit(model(round_))], START))
    core.on_entries_committed([commit(rollback(4, 0))], START)
    assert core.lineage.head is not None
    assert core.lineage.head.digest == model(0).digest
    assert model(0).digest in core.stored


def test_model_much_worse_than_best_triggers_rollback() -> None:
    core = new_core(members=1, study=AUTO_ROLLBACK_STUDY)
    lead_after_round(core, 2, metrics=Metrics(0.9, 0.3, 10))
    assert close_round(core, 0.5) == [do.RestoreModel(2, 3, model(1).digest)]
    restored = core.aggregator.on_aggregated(2, 3, AggregationResult(model(1).digest), START)
    [proposed] = [action.model for action in restored if isinstance(action, do.Propose)]
    assert (proposed.digest, proposed.rolled_back_to, proposed.updates) == (model(1).digest, 1, 0)
    assert proposed.judged == Metrics(0.5, 1.0, 10)
    assert proposed.because.startswith("accuracy went from 0.9 (version 1) to 0.5 (version 2)")
    actions = core.on_entries_committed([commit(proposed, 2)], START)
    assert model(3, "dropped").digest in removed_models(actions), "the discarded aggregate is pruned"
    assert opened_rounds(finish_training(core)) == [(4, model(1).digest)]


def test_no_rollback_if_best_model_is_not_stored() -> None:
    core = new_core(members=1, study=AUTO_ROLLBACK_STUDY)
    lead_after_round(core, 2, metrics=Metrics(0.9, 0.3, 10))
    core.on_models_removed(frozenset({model(0).digest, model(1).digest}))
    [proposed] = [action.model for action in close_round(core, 0.5) if isinstance(action, do.Propose)]
    assert proposed.rolled_back_to is None
