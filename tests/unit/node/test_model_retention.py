"""Which models stay on a disk: proposed ones while they may be committed (invariant 3), the newest, and the best."""

import msgspec

from appliance.common.ids import Digest
from appliance.common.model_metadata import Metrics
from appliance.common.settings import Models
from appliance.common.study import InitialModel
from appliance.protocol.requests import SetStudyState, StartStudy
from appliance.rounds.aggregator_state import AggregatorPhase
from tests.unit.node.cores import START, STUDY, ask, close_round, commit, follow, leading_from, new_core, removed
from tests.unit.rounds.entries import model


def test_a_proposed_stays_while_its_leader_may_commit_it() -> None:
    core = new_core()
    follow(core, "node1", 1)
    proposed = model(1, "proposed")
    core.on_entries_committed([commit(model(0))], START)
    core.on_model_stored(proposed.digest, START)
    # Another model is committed for the round, in the same term: the proposed model may still be in the log behind it.
    assert proposed.digest not in removed(core.on_entries_committed([commit(model(1))], START))
    assert proposed.digest not in removed(core.on_entries_committed([commit(model(2))], START))
    assert proposed.digest in core.stored


def test_a_proposed_goes_once_a_later_term_has_committed() -> None:
    core = new_core()
    follow(core, "node1", 1)
    proposed = model(1, "proposed")
    core.on_entries_committed([commit(model(0))], START)
    core.on_model_stored(proposed.digest, START)
    follow(core, "node2", 2)
    assert proposed.digest in removed(core.on_entries_committed([commit(model(1, term=2), 2)], START))
    assert proposed.digest not in core.stored


def test_a_proposed_that_is_committed_stays_as_one_of_the_newest() -> None:
    core = new_core()
    follow(core, "node1", 1)
    core.on_model_stored(model(0).digest, START)
    follow(core, "node2", 2)
    assert removed(core.on_entries_committed([commit(model(0)), commit(model(1, term=2), 2)], START)) == set()
    assert model(0).digest in core.stored


def test_a_proposed_found_on_disk_after_a_restart_stays_too() -> None:
    """The node died after storing it in term 5, and can't know what became of it."""
    proposed = model(2, "proposed").digest
    core = new_core(term=5, stored=frozenset({model(0).digest, model(1).digest, proposed}))
    replay = [commit(model(0), 3), commit(model(1, term=5), 5)]
    assert removed(core.on_entries_committed(replay, START)) == set()
    follow(core, "node1", 5)
    assert removed(core.on_entries_committed([commit(model(2, term=5), 5)], START)) == set()
    follow(core, "node1", 6)
    assert removed(core.on_entries_committed([commit(model(3, term=6), 6)], START)) == {proposed}


def test_a_proposed_outlives_its_study_though_an_earlier_model_had_the_same_bytes() -> None:
    """After a rollback, the same updates come again. A random history's leader had removed what it was proposing."""
    core = new_core(members=1)
    leading_from(core, 2)
    close_round(core, accuracy=0.5, proposed=model(1))
    gone = removed(core.on_entries_committed([ask(SetStudyState(STUDY.name, "delete"))], START))
    assert gone == {model(0).digest}
    assert core.aggregator.phase is AggregatorPhase.COMMITTING
    again = msgspec.structs.replace(model(3, term=2), digest=model(1).digest)
    gone = removed(core.on_entries_committed([commit(again, 2)], START))
    assert gone == {model(1).digest, model(2).digest}, "it is left out, and nobody needs it any more"


def test_a_study_that_was_deleted_and_started_again_keeps_its_first_model_through_a_restart() -> None:
    """Equal studies have equal first models. Found by a random history: every node had removed the bytes."""
    first = model(0).digest
    again = StartStudy(msgspec.structs.replace(STUDY, name="again"), InitialModel(first))
    history = [
        ask(StartStudy(STUDY, InitialModel(first))),
        commit(model(0)),
        ask(SetStudyState(STUDY.name, "delete")),
        ask(again),
    ]
    core = new_core(stored=frozenset({first}), study=None)
    assert removed(core.on_entries_committed(history, START)) == set()
    assert first in core.stored
    assert removed(core.on_entries_committed([ask(SetStudyState("again", "delete"))], START)) == {first}


def test_only_the_newest_committed_models_stay() -> None:
    core = new_core()
    gone: list[Digest] = []
    for round_ in range(8 + 3):
        core.on_model_stored(model(round_).digest, START)
        gone += sorted(removed(core.on_entries_committed([commit(model(round_))], START)))
    assert gone == [model(round_).digest for round_ in range(3)]
    assert core.stored == {model(round_).digest for round_ in range(3, 8 + 3)}


def test_what_is_found_damaged_is_not_answered_for_any_more() -> None:
    core = new_core(stored=frozenset({model(0).digest}))
    core.on_models_removed(frozenset({model(0).digest}))
    assert core.stored == frozenset()


def test_the_best_model_stays_too() -> None:
    core = new_core(models=Models(keep=2, hourly=0, daily=0))
    for round_ in range(16):
        judged = Metrics(0.9 if round_ == 4 else 0.5, 1.0, 10)
        core.on_model_stored(model(round_).digest, START)
        core.on_entries_committed([commit(model(round_, judged=judged))], START)
    assert core.stored == {model(round_).digest for round_ in (3, 14, 15)}
