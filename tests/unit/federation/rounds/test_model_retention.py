"""Model retention: a node keeps proposals that may still be committed (invariant 3), the latest models and the best."""

import msgspec

from appliance.common.ids import Digest
from appliance.federation.rounds.aggregator_state import AggregatorPhase
from appliance.protocol.model_metadata import Metrics
from appliance.protocol.operator_requests import SetStudyState, StartStudy
from appliance.protocol.settings import Models
from appliance.protocol.study import InitialModel
from tests.unit.federation.rounds.cores import (
    START,
    STUDY,
    change_entry,
    close_round,
    commit,
    follow,
    lead_after_round,
    new_core,
    removed_models,
)
from tests.unit.federation.rounds.entries import model


def test_proposal_is_retained_while_its_term_can_commit_it() -> None:
    core = new_core()
    follow(core, "node1", 1)
    proposed = model(1, "proposed")
    core.on_entries_committed([commit(model(0))], START)
    core.on_model_stored(proposed.digest, START)
    # Another model is committed for the round, in the same term: the proposed model may still be in the log behind it.
    assert proposed.digest not in removed_models(core.on_entries_committed([commit(model(1))], START))
    assert proposed.digest not in removed_models(core.on_entries_committed([commit(model(2))], START))
    assert proposed.digest in core.stored


def test_proposal_is_pruned_once_later_term_commits() -> None:
    core = new_core()
    follow(core, "node1", 1)
    proposed = model(1, "proposed")
    core.on_entries_committed([commit(model(0))], START)
    core.on_model_stored(proposed.digest, START)
    follow(core, "node2", 2)
    assert proposed.digest in removed_models(core.on_entries_committed([commit(model(1, term=2), 2)], START))
    assert proposed.digest not in core.stored


def test_committed_proposal_is_retained_as_recent_model() -> None:
    core = new_core()
    follow(core, "node1", 1)
    core.on_model_stored(model(0).digest, START)
    follow(core, "node2", 2)
    assert removed_models(core.on_entries_committed([commit(model(0)), commit(model(1, term=2), 2)], START)) == set()
    assert model(0).digest in core.stored


def test_proposal_found_on_disk_after_restart_is_retained() -> None:
    """The node crashed after storing it in term 5, so it can't know whether it was committed."""
    proposed = model(2, "proposed").digest
    core = new_core(term=5, stored=frozenset({model(0).digest, model(1).digest, proposed}))
    replay = [commit(model(0), 3), commit(model(1, term=5), 5)]
    assert removed_models(core.on_entries_committed(replay, START)) == set()
    follow(core, "node1", 5)
    assert removed_models(core.on_entries_committed([commit(model(2, term=5), 5)], START)) == set()
    follow(core, "node1", 6)
    assert removed_models(core.on_entries_committed([commit(model(3, term=6), 6)], START)) == {proposed}


def test_proposal_equal_to_earlier_model_survives_study_deletion() -> None:
    """A rollback can reproduce an earlier model. In a chaos test, the leader pruned the model that it proposed."""
    core = new_core(members=1)
    lead_after_round(core, 2)
    close_round(core, accuracy=0.5, proposed=model(1))
    pruned = removed_models(core.on_entries_committed([change_entry(SetStudyState(STUDY.name, "delete"))], START))
    assert pruned == {model(0).digest}
    assert core.aggregator.phase is AggregatorPhase.COMMITTING
    again = msgspec.structs.replace(model(3, term=2), digest=model(1).digest)
    pruned = removed_models(core.on_entries_committed([commit(again, 2)], START))
    assert pruned == {model(1).digest, model(2).digest}, "the entry is ignored, so the model is not needed"


def test_initial_model_shared_with_deleted_study_survives_log_replay() -> None:
    """Identical studies have identical initial models. In a chaos test, every node pruned the shared model."""
    first = model(0).digest
    again = StartStudy(msgspec.structs.replace(STUDY, name="again"), InitialModel(first))
    entries = [
        change_entry(StartStudy(STUDY, InitialModel(first))),
        commit(model(0)),
        change_entry(SetStudyState(STUDY.name, "delete")),
        change_entry(again),
    ]
    core = new_core(stored=frozenset({first}), study=None)
    assert removed_models(core.on_entries_committed(entries, START)) == set()
    assert first in core.stored
    assert removed_models(core.on_entries_committed([change_entry(SetStudyState("again", "delete"))], START)) == {first}


def test_only_latest_committed_models_are_retained() -> None:
    core = new_core()
    pruned: list[Digest] = []
    for round_ in range(8 + 3):
        core.on_model_stored(model(round_).digest, START)
        pruned += sorted(removed_models(core.on_entries_committed([commit(model(round_))], START)))
    assert pruned == [model(round_).digest for round_ in range(3)]
    assert core.stored == {model(round_).digest for round_ in range(3, 8 + 3)}


def test_corrupt_model_is_dropped_from_stored_set() -> None:
    core = new_core(stored=frozenset({model(0).digest}))
    core.on_models_removed(frozenset({model(0).digest}))
    assert core.stored == frozenset()


def test_best_model_is_retained() -> None:
    core = new_core(models=Models(keep=2, hourly=0, daily=0))
    for round_ in range(16):
        metrics = Metrics(0.9 if round_ == 4 else 0.5, 1.0, 10)
        core.on_model_stored(model(round_).digest, START)
        core.on_entries_committed([commit(model(round_, judged=metrics))], START)
    assert core.stored == {model(round_).digest for round_ in (3, 14, 15)}
