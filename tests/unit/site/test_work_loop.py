"""The loop ``for work in site.work()``, against the node's side of the site API."""

import contextlib
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest
import safetensors.numpy
from msgspec.structs import replace

from appliance.common.errors import OperatorError
from appliance.node.api import site_server as server
from appliance.node.api import work_queue
from appliance.protocol.metrics import without_internal_metrics
from appliance.protocol.settings import Rounds
from appliance.protocol.study import Study
from appliance.site import Site, connection, order_source, work_loop
from appliance.site.client import RoundOverError
from appliance.site.program_model import ProgramModel
from appliance.site.work_orders import SiteInfo, WorkOrder
from tests.end_to_end.process.waiting import until
from tests.unit.site.server import Node
from tests.unit.site.work_loop_helpers import ANALYSIS, METRICS, Clock, order, weights


@pytest.fixture(autouse=True)
def short_waits(monkeypatch):
    monkeypatch.setattr(connection, "RETRY_S", 0.01)
    monkeypatch.setattr(work_loop, "HEARTBEAT_S", 0.01)
    monkeypatch.setattr(server, "LONG_POLL_TIMEOUT_S", 0.05)


@pytest.fixture
def clock():
    return Clock()


@pytest.fixture
def node(tmp_path, clock):
    with Node(tmp_path, clock) as node:
        yield node


@pytest.fixture
def site(node):
    with Site(node.socket) as site:
        yield site


@pytest.fixture
def loop(site):
    with contextlib.closing(iter(site.work(initial=weights(0)))) as loop:
        yield loop


def submitted(node, assignment):
    result = node.wait_for_result(assignment, 10)
    return safetensors.numpy.load(node.updates.weights.require(result.digest, "the update"))["w"].tolist()


def cancel(node, assignment):
    node.cancel(assignment, "pause")
    assert node.wait_for_result(assignment) is None


def test_initial_model_is_evaluated_and_submitted_untrained(node, site):
    live = weights(0)
    loop = iter(site.work(initial=live))
    live["w"] += 5
    assignment = node.assign(order(node, "first"))
    work = next(loop)
    assert (work.kind, work.epochs, work.weights["w"].tolist()) == ("describe", 0, [0, 0])
    assert safetensors.numpy.load(site.model(work.base))["w"].tolist() == [0, 0]
    assert work.submit(live, samples=10, metrics=METRICS)
    assert submitted(node, assignment) == [0, 0]
    assert without_internal_metrics(assignment.wait().metrics) == ("dice",)


def test_program_that_evaluates_only_for_judge_can_name_the_watched_metric(node, loop):
    study = Study("s", rounds=Rounds(watch="dice", better="higher"))
    assignment = node.assign(WorkOrder("first", 1, None, study))
    assert next(loop).submit({}, samples=10)
    work = next(loop)
    assert (work.kind, work.submit({}, samples=10, metrics=METRICS)) == ("judge", True)
    assert without_internal_metrics(node.wait_for_result(assignment).metrics) == ("dice",)


def test_statistics_round_does_not_erase_the_names_for_the_next_study(node, loop):
    for kind, metrics in (("train", METRICS), ("describe", {}), ("first", {})):
        assignment = node.assign(order(node, kind))
        next(loop).submit(weights(2), samples=10, metrics=metrics)
    assert without_internal_metrics(node.wait_for_result(assignment).metrics) == ("dice",)


@pytest.mark.parametrize("metrics", [(0.4, 0.9), [{"val_loss": 0.4}]])
def test_metrics_that_are_no_dictionary_are_rejected(node, loop, metrics):
    node.assign(order(node))
    with pytest.raises(OperatorError):
        next(loop).submit(weights(2), samples=10, metrics=metrics)


def test_study_with_an_initial_model_starts_from_it(node, loop):
    assignment = node.assign(order(node, "first", weights(7)))
    next(loop).submit(weights(9), samples=10)
    assert submitted(node, assignment) == [7, 7]


def test_initial_model_is_submitted_if_the_program_skips_it(node, loop):
    assignment = node.assign(order(node, "first"))
    next(loop)
    with ThreadPoolExecutor(1) as thread:
        thread.submit(next, loop)
        assert submitted(node, assignment) == [0, 0]
        node.assign(order(node))


def test_initial_model_is_submitted_if_its_evaluation_takes_too_long(node, loop, monkeypatch):
    monkeypatch.setattr(work_loop, "INITIAL_EVALUATION_TIMEOUT_S", 0.1)
    assignment = node.assign(order(node, "first"))
    work = next(loop)
    assert submitted(node, assignment) == [0, 0]
    assert not work.submit(weights(9), samples=10)


def test_invalid_metrics_fail_the_start_of_a_study(node, loop):
    assignment = node.assign(order(node, "first"))
    with pytest.raises(OperatorError, match="accuracy is 85"):
        next(loop).submit({}, samples=10, metrics={"loss": 1, "accuracy": 85})
    with pytest.raises(OperatorError, match="accuracy is 85"):
        node.wait_for_result(assignment)


def test_program_that_crashes_fails_the_start_of_a_study(node, site):
    assignment = node.assign(order(node, "first"))
    with pytest.raises(ZeroDivisionError):
        [1 / 0 for _ in site.work(initial=weights(0))]
    with pytest.raises(OperatorError, match="program ended"):
        node.wait_for_result(assignment)


def test_work_of_another_architecture_is_skipped_with_a_reason(node, loop, caplog):
    with ThreadPoolExecutor(1) as thread:
        work = thread.submit(next, loop)
        with pytest.raises(OperatorError, match=r"tensor w is \[3\]"):
            node.wait_for_result(node.assign(order(node, base=weights(1, 3), study="other")))
        node.assign(order(node))
        assert work.result(10).study["name"] == "s"
    assert "other" in caplog.text


def test_work_whose_base_model_was_deleted_is_skipped(node, loop):
    with ThreadPoolExecutor(1) as thread:
        work = thread.submit(next, loop)
        with pytest.raises(OperatorError, match="base model"):
            node.wait_for_result(node.assign(replace(order(node), base="sha256:" + "0" * 64)))
        node.assign(order(node))
        assert work.result(10).kind == "train"


@pytest.mark.parametrize("reason", ["told to pause", "other base"])
def test_dropped_result_is_logged_and_not_used_for_other_work(node, loop, caplog, reason):
    assignment = node.assign(order(node))
    work = next(loop)
    cancel(node, assignment)
    if reason == "told to pause":
        assert work.progress(0.5) == "pause"
    assert not work.submit(weights(2), samples=10)
    assert [record.levelname for record in caplog.records] == ["WARNING"]
    again = node.assign(order(node, base=weights(1 if reason == "told to pause" else 3)))
    assert next(loop).number == again.order.number
    assert not again.is_done


def test_work_raises_once_its_loop_has_ended(node, loop):
    assignment = node.assign(order(node))
    work = next(loop)
    loop.close()
    cancel(node, assignment)
    with pytest.raises(RoundOverError):
        work.submit(weights(2), samples=10)


def test_every_call_outlasts_a_restart_and_the_result_is_submitted_after_it(tmp_path):
    with Site(tmp_path / "site" / "site.sock") as site, contextlib.closing(iter(site.work())) as loop:
        with Node(tmp_path) as node:
            node.assign(order(node))
            work = next(loop)
        assert (work.weights["w"].tolist(), work.progress(0.5)) == ([1, 1], "")
        assert not work.submit(weights(2), samples=10, metrics={"loss": 1})
        work.judged(0.5, 1.0)
        with Node(tmp_path) as node, ThreadPoolExecutor(1) as thread:
            thread.submit(next, loop)
            assert submitted(node, node.assign(order(node))) == [2, 2]
            node.assign(order(node, base=weights(2)))


def test_busy_program_without_progress_reports_stays_alive(node, loop, clock):
    node.assign(order(node))
    next(loop)
    clock.now += 3600
    until(lambda: node.trainer_status().absence is None, "a heartbeat arrives")


@pytest.mark.parametrize(("problem", "kind"), [("late", "export"), ("late", "evaluation"), ("", "other")])
def test_heartbeats_repeat_the_kind_of_a_problem(node, loop, clock, problem, kind):
    assignment = node.assign(order(node))
    next(loop).progress(0.0, problem, kind=kind if problem else "evaluation")
    clock.now += 3600
    until(lambda: node.trainer_status().absence is None, "a heartbeat arrives")
    until(lambda: (assignment.problem, assignment.problem_kind) == (problem, kind), "the node has the problem")


def test_only_the_kind_says_that_a_program_is_loading(node, site):
    assignment = node.assign(order(node))
    work = next(site.work())
    work.progress(0.0, "wait", kind="loading")
    assert node.trainer_status().is_loading
    assert not assignment.problem

    work.progress(0.0, "the trainer is loading the data")
    assert not node.trainer_status().is_loading
    assert assignment.problem_kind == "other"


def test_silent_trainer_is_not_missing_while_a_study_waits_for_it(node, site, clock):
    training = node.assign(order(node))
    work = next(site.work())
    cancel(node, training)
    first = node.assign(order(node, "first"))
    until(lambda: first in node.queue.unfinished, "the work is queued")
    clock.now += 200
    assert node.trainer_status().absence is None
    clock.now += work_queue.OTHER_WORK_TIMEOUT_S
    work.progress(0.5)
    with pytest.raises(OperatorError, match="busy"):
        node.wait_for_result(first)


@pytest.mark.parametrize("kind", ["first", "analyze"])
@pytest.mark.parametrize("is_loop", [True, False])
def test_program_fails_the_work_of_an_analysis_and_goes_on(node, site, loop, kind, is_loop):
    analysis = node.assign(replace(order(node, kind), study=ANALYSIS))
    with ThreadPoolExecutor(1) as pool:
        work = pool.submit(next, loop if is_loop else site.work(initial=weights(0)))
        try:
            with pytest.raises(OperatorError, match="built-in trainer"):
                node.wait_for_result(analysis, 10)
        finally:
            node.assign(order(node))
        assert work.result(10).kind == "train"


def test_analysis_does_not_wait_for_a_program_of_another_study(node, site, clock):
    analysis = node.assign(replace(order(node, "analyze"), study=ANALYSIS))
    until(lambda: analysis in node.queue.unfinished, "the work is queued")
    clock.now += work_queue.OTHER_STUDY_TIMEOUT_S + 1
    assert site.ask("GET", "/v1/work?study=digits") == b""
    with pytest.raises(OperatorError, match="p2pfl-node trainer"):
        node.wait_for_result(analysis, 10)


def test_study_does_not_wait_for_a_program_of_another_study(node, site, clock):
    first = node.assign(order(node, "first"))
    until(lambda: first in node.queue.unfinished, "the work is queued")
    clock.now += work_queue.OTHER_STUDY_TIMEOUT_S + 1
    assert site.ask("GET", "/v1/work?study=digits") == b""
    with pytest.raises(OperatorError, match="digits"):
        node.wait_for_result(first)


def test_loop_ends_with_its_study_but_not_before_it_starts_or_without_a_leader(node, site):
    node.queue.info = SiteInfo("bank", {"other": "finished"})
    with ThreadPoolExecutor() as pool:
        kinds = pool.submit(lambda: [w.submit(weights(2), samples=10) for w in site.work("s", until_finished=True)])
        for studies in ({}, {"s": "paused"}, None, {"s": "open"}):
            node.queue.info = SiteInfo("bank", studies)
            assert submitted(node, node.assign(order(node))) == [2, 2]
        node.queue.info = SiteInfo("bank", {"s": "finished"})
        assert kinds.result(10) == [True] * 4
    assert next(site.work("s", until_finished=True), "ended") == "ended"


def test_loop_ends_when_its_study_is_deleted(node, site, monkeypatch):
    monkeypatch.setattr(order_source, "DELETION_GRACE_S", 0.1)
    node.queue.info = SiteInfo("bank", {"s": "open"})
    node.assign(order(node))
    for work in site.work("s", until_finished=True):
        assert (work.site, site.name) == ("bank", "bank")
        work.submit(weights(2), samples=10)
        node.queue.info = SiteInfo("bank", {})
    assert work.kind == "train"


def test_work_from_next_is_refused_for_other_frozen_weights(node, site):
    model = ProgramModel(weights(0), frozen={"backbone": np.zeros(2)}).initial_model(b"")
    assignment = node.assign(WorkOrder("train", 1, node.models.put(model), Study("s")))
    assert next(site.work(frozen={"backbone": np.zeros(2, np.float16)})).kind == "train"
    with pytest.raises(OperatorError, match="frozen"):
        next(site.work(frozen={"backbone": np.ones(2)}))
    with pytest.raises(OperatorError, match="frozen"):
        node.wait_for_result(assignment)


def test_statistics_must_name_tensors_of_the_model(site):
    with pytest.raises(OperatorError, match="variance"):
        site.work(initial=weights(0), statistics=["variance"])


def test_update_that_changes_a_frozen_tensor_is_rejected_whatever_the_program_declares(node, site):
    first = weights(0) | {"backbone": np.zeros(2)}
    starter = ProgramModel(first, frozen={"backbone": first["backbone"]})
    model = starter.initial_model(safetensors.numpy.save({name: np.ones(2, "f4") for name in first}))
    node.assign(WorkOrder("train", 1, node.models.put(model), Study("s")))
    work = next(site.work())
    with pytest.raises(OperatorError, match="backbone"):
        work.submit(first, samples=10)
    with pytest.raises(OperatorError, match="backbone"):
        next(site.work(initial=first))


def test_work_from_next_warns_of_a_statistic_that_the_study_lacks(node, site, caplog):
    node.assign(order(node))
    next(site.work(statistics=["w"]))
    assert [record.levelname for record in caplog.records if "statistic w" in record.message] == ["WARNING"]


def test_removed_parameter_first_is_rejected_with_its_successor(tmp_path):
    with Site(tmp_path / "socket") as site, pytest.raises(OperatorError) as raised:
        site.work(first=weights(0))
    assert "initial=" in raised.value.remedy
