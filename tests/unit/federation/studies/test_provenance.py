"""A model's privacy guarantee covers the studies before it, or says that it can't."""

import msgspec
import pytest
from msgspec.structs import replace

from appliance.common.ids import compute_digest
from appliance.federation.rounds.aggregator_state import RollbackTarget
from appliance.federation.studies.provenance import qualified_archived_origin
from appliance.protocol.guarantee import AS_REPORTED, IF_SCRIPT_COMPLIES
from appliance.protocol.settings import TaskSettings
from tests.unit.federation.rounds.entries import round_state
from tests.unit.federation.studies.provenance_helpers import CODE, History
from tests.unit.federation.studies.state_helpers import SummedStudy

OTHER_CODE = [
    TaskSettings("script"),
    TaskSettings("own:task", code=CODE),
    TaskSettings("own:task", bundle=CODE),
    TaskSettings("ann", code=CODE),
]


@pytest.fixture(params=[1, 2, 3])
def log(request):
    return History(request.param)


@pytest.mark.parametrize(("budget", "initial", "kind"), [(None, None, "none"), (1.0, "export.safetensors", "unknown")])
def test_private_training_gives_no_epsilon_to_a_model_without_one(log, budget, initial, kind):
    log.run("a", budget, initial)
    log.run("b", 1.0, "study:a")
    log.run("c", 1.0, "study:b")
    log.run("d", 1.0, "study:c", last=0)
    assert {(log.shown(name).epsilon, log.shown(name).guarantee.kind) for name in "bcd"} == {(None, kind)}
    assert log.shown("c").epsilon_spent == 0.5


@pytest.mark.parametrize("evaluation_budget", [None, 8.0])
def test_private_studies_compose_and_an_evaluation_adds_nothing(log, evaluation_budget):
    log.run("a", 1.0)
    log.run("b", 2.0, "study:a")
    log.run("c", evaluation_budget, "study:b", last=0)
    log.run("d", 4.0, "study:c")
    log.run("e", None, "study:d")
    assert [log.shown(name).epsilon for name in "abcde"] == [0.5, 1.5, 1.5, 3.5, None]
    assert log.shown("d").guarantee.delta == pytest.approx(3e-5)


def test_deleted_origin_is_not_confused_with_a_study_of_its_name(log):
    log.run("a", 8.0)
    log.run("b", 1.0, "study:a")
    log.set_state("a", "delete")
    log.run("a", 1.0)
    assert log.shown("b").epsilon == (4.5 if log.studies.protocol == 3 else None)


def test_origin_replaced_before_the_start_is_committed_is_unknown(log):
    log.run("a", None)
    request = log.request("b", 1.0, "study:a")
    log.set_state("a", "delete")
    log.run("a", 1.0)
    log.submit("node0", request)
    log.train("b", None)
    assert log.shown("b").guarantee.kind == "unknown"


def test_epsilon_stays_when_the_site_that_spent_most_is_absent(log):
    log.run("a", 1.0)
    log.report("a", 0.6, 0.9)
    log.report("a", 0.7)
    assert log.shown("a").epsilon == 0.9


@pytest.mark.parametrize("reported", [0.0, 1.5])
def test_site_without_an_epsilon_within_the_budget_makes_the_guarantee_unknown(reported):
    log = History()
    log.run("a", 1.0)
    log.report("a", 0.6, reported)
    log.report("a", 0.7)
    assert (log.shown("a").epsilon, log.shown("a").guarantee.kind) == (None, "unknown")


def test_custom_network_has_an_epsilon_only_from_protocol_3(log):
    log.run("a", 1.0, task=TaskSettings("own:task", code=compute_digest(b"code")))
    assert log.shown("a").epsilon == (0.5 if log.studies.protocol == 3 else None)


@pytest.mark.parametrize("task", OTHER_CODE)
def test_other_code_qualifies_its_epsilon_and_every_later_one_without_storing_that(task):
    log = History()
    log.run("a", 1.0)
    log.run("b", 1.0, "study:a")
    log.run("c", 1.0, "study:b", task=task)
    log.run("d", None, "study:c", last=0)
    log.run("e", 1.0, "study:d")

    expected = ["", "", AS_REPORTED, AS_REPORTED, AS_REPORTED]
    assert [log.shown(name).guarantee.reason for name in "abcde"] == expected
    assert [log.shown(name).epsilon_note for name in "abcde"] == expected
    assert log.shown("e").epsilon == 2.0
    assert AS_REPORTED.encode() not in log.studies.encode()


def test_chain_with_a_private_script_has_its_weakest_qualification():
    script = TaskSettings("script", bundle=CODE)
    log = History(7)
    log.run("a", 1.0)
    log.run("b", 1.0, "study:a", task=script, mechanism="dp-sgd")
    log.run("c", 1.0, "study:b")
    log.run("d", 1.0, "study:c", task=script)
    log.run("e", 1.0, "study:d", task=script, mechanism="dp-sgd")

    expected = ["", IF_SCRIPT_COMPLIES, IF_SCRIPT_COMPLIES, AS_REPORTED, AS_REPORTED]
    assert [log.shown(name).guarantee.reason for name in "abcde"] == expected
    assert [log.shown(name).epsilon_note for name in "abcde"] == expected
    assert [name for name in "abcde" if log.studies.by_name[name].has_program_epsilon] == ["d"]
    assert IF_SCRIPT_COMPLIES.encode() not in log.studies.encode()


@pytest.mark.parametrize("fingerprint", ["", "ann", "own 1 (3f1c0b9a7d42)"])
def test_own_program_under_the_name_of_a_built_in_task_is_qualified(log, fingerprint):
    log.run("a", 1.0, fingerprint=fingerprint)
    log.run("b", 1.0, "study:a")
    assert [log.shown(name).guarantee.reason for name in "ab"] == [AS_REPORTED, AS_REPORTED]


def test_qualification_survives_replacing_the_chain_with_built_in_tasks():
    log = History()
    log.run("a", 1.0, task=TaskSettings("script"))
    log.run("b", 1.0, "study:a")
    log.run("c", 1.0, "study:b")
    for name in "ab":
        log.set_state(name, "delete")
        assert log.shown("c").guarantee.reason == AS_REPORTED

    log.run("a", 1.0)
    log.run("b", 1.0, "study:a")
    assert [log.shown(name).guarantee.reason for name in "bc"] == ["", AS_REPORTED]


@pytest.mark.parametrize(("task", "reason"), [("ann", ""), ("script", AS_REPORTED)])
def test_archived_study_is_qualified_by_its_origin(task, reason):
    log = History()
    log.run("a", 1.0, task=TaskSettings(task))
    log.run("b", 1.0, "study:a")
    state = log.studies.by_name["b"]
    log.set_state("b", "delete")

    assert qualified_archived_origin(state, state.progress.origin, log.studies.by_name).guarantee.reason == reason
    assert qualified_archived_origin(state, state.progress.origin, {}).guarantee.reason == AS_REPORTED


def test_study_from_a_file_has_no_epsilon_and_qualifies_what_it_spent(log):
    log.run("a", 1.0, "export.safetensors")
    assert (log.shown("a").epsilon, log.shown("a").epsilon_note) == (None, AS_REPORTED)


def test_protocol_2_records_nothing_new():
    log = History(2)
    log.run("a", 1.0, "file")
    log.report("a", 0.0)
    assert "progress" not in msgspec.msgpack.decode(log.studies.encode())["studies"][0]


def test_rollback_keeps_the_epsilon_of_its_discarded_sum():
    spent = 0.8
    log = SummedStudy(3, epsilon=1.0)
    log.commit_sum()
    log.studies.masked_sum = replace(log.studies.masked_sum, epsilon=0.8)
    round_ = round_state(log.plan, rollback=RollbackTarget(log.plan.head, "invalid"))
    assert round_.build_global_model(1, "node0", 1.0).epsilon == spent


@pytest.mark.parametrize(("task", "kind"), [("ann", "private"), ("cnn", "unknown")])
def test_built_in_network_that_an_earlier_release_may_not_have_clipped_has_no_known_guarantee(task, kind):
    log = History(protocol=2)
    log.run("a", 1.0, task=TaskSettings(task))
    assert log.shown("a").guarantee.kind == kind
