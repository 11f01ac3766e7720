"""A training and, beside it, an analysis or an initial model, against the node's side of the site API."""

import contextlib
import select
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import msgspec
import pytest
from msgspec.structs import replace

from appliance.node.api import work_queue
from appliance.protocol.study import Study
from appliance.site import Site, work_loop
from appliance.site.connection import AUXILIARY_VARIABLE
from appliance.site.work import Work
from appliance.site.work_orders import SiteInfo
from tests.end_to_end.process.waiting import until
from tests.unit.site.server import Node
from tests.unit.site.work_loop_helpers import ANALYSIS, METRICS, Clock, order, weights


@pytest.fixture
def clock():
    return Clock()


@pytest.fixture
def node(tmp_path, clock):
    with Node(tmp_path, clock) as node:
        yield node


class Process:
    """A process of the built-in trainer, or a site's own program."""

    def __init__(self, site, thread, monkeypatch, *, is_auxiliary):
        self._site = site
        self._thread = thread
        self._monkeypatch = monkeypatch
        self._is_auxiliary = is_auxiliary

    def call(self, function, *arguments, **options):
        with self._monkeypatch.context() as patch:
            if self._is_auxiliary:
                patch.setenv(AUXILIARY_VARIABLE, "1")
            return self._thread.submit(function, *arguments, **options).result(10)

    def ask(self, *request):
        return self.call(self._site.ask, *request)

    def poll(self, study=None, **options):
        found = self.call(self._site._connection.poll, study, 0.0, **options)
        return found and Work(self, found)

    def info(self):
        return msgspec.json.decode(self.ask("GET", "/v1/site"), type=SiteInfo)


@pytest.fixture
def processes(node, monkeypatch):
    with contextlib.ExitStack() as stack:

        def create(*, is_trainer, is_auxiliary=False):
            site = stack.enter_context(Site(node.socket))
            site._connection.is_trainer = is_trainer
            return Process(site, stack.enter_context(ThreadPoolExecutor(1)), monkeypatch, is_auxiliary=is_auxiliary)

        yield SimpleNamespace(
            main=create(is_trainer=True),
            auxiliary=create(is_trainer=True, is_auxiliary=True),
            own=create(is_trainer=False),
        )


def assign(node, order):
    assignment = node.assign(order)
    until(lambda: assignment in node.queue.unfinished, "the work is queued")
    return assignment


def assign_sum(node):
    return assign(node, replace(order(node, "analyze"), study=ANALYSIS))


def test_auxiliary_work_leaves_what_the_main_process_sees(node, processes):
    training = assign(node, order(node))
    processes.main.poll().progress(0.0, "the data is loading", kind="loading")
    before = processes.main.info()

    analysis = assign_sum(node)
    work = processes.auxiliary.poll()
    work.progress(0.5)
    processes.auxiliary.ask("PUT", f"/v1/work/{work.number}/steps", b'{"steps": 3}')
    work.fail("no such column")

    assert analysis.is_done
    assert replace(processes.main.info(), has_auxiliary_work=False) == before
    assert node.trainer_status().is_loading
    assert not training.has_begun


def test_metrics_of_a_training_outlast_the_upload_of_an_initial_model(node, processes):
    training = assign(node, order(node))
    work = processes.main.poll()
    processes.main.ask("PUT", f"/v1/work/{work.number}/metrics", b'{"samples": 50, "metrics": {"loss": 2.0}}')
    assign(node, order(node, "first", study="new"))
    processes.auxiliary.poll().submit(weights(0), samples=1, metrics=METRICS)
    work.submit(weights(2), samples=50)

    alone = assign(node, order(node))
    processes.main.poll().submit(weights(2), samples=50, metrics={"loss": 2.0})
    assert node.wait_for_result(training).counts == node.wait_for_result(alone).counts


def test_cancelled_training_keeps_its_ending_during_many_sums(node, processes):
    training = assign(node, order(node))
    work = processes.main.poll()
    for _ in range(4):
        assign_sum(node)
        processes.auxiliary.poll().fail("no such column")
    node.cancel(training, "stop")
    node.wait_for_result(training)
    assert work.progress(0.5) == "stop"


def test_auxiliary_process_continues_an_analysis_that_the_main_process_began(node, processes):
    assign_sum(node)
    processes.main.poll().progress(0.0)
    training = assign(node, order(node))
    assert processes.main.info().work_study == ANALYSIS.digest

    node.queue.unfinished[0].cancel("stop")
    analysis = assign_sum(node)
    assert processes.main.poll().number == training.order.number
    assert processes.auxiliary.poll().number == analysis.order.number


@pytest.mark.parametrize("end", ["finished", "idle"])
def test_auxiliary_process_is_needed_between_sums_until_the_analysis_ends(node, processes, clock, end):
    assign(node, order(node))
    analysis = assign_sum(node)
    processes.auxiliary.poll()
    analysis.cancel("stop")
    assert processes.main.info().has_auxiliary_work

    if end == "finished":
        node.queue.info = SiteInfo(studies={ANALYSIS.name: "finished"})
    else:
        clock.now += work_queue.AUXILIARY_IDLE_TIMEOUT_S
    assert not processes.main.info().has_auxiliary_work


def test_bundled_script_takes_no_work_of_another_study(node, processes):
    assign(node, order(node, study="other"))
    assert processes.main.poll(digest=Study("s").digest) is None
    assert processes.main.info().claims == 0


def test_own_program_gets_initial_models_and_the_trainer_beside_it_analyses(node, processes):
    processes.own.poll()
    processes.main.ask("GET", "/v1/dry-runs")
    analysis = assign_sum(node)
    assert processes.own.poll() is None
    assert processes.auxiliary.poll().number == analysis.order.number

    first = assign(node, order(node, "first"))
    analysis.cancel("stop")
    assert processes.auxiliary.poll() is None
    assert processes.own.poll().number == first.order.number


def test_initial_model_waits_for_a_busy_program_while_another_polls(node, processes, clock):
    assign(node, order(node))
    processes.own.poll()
    first = assign(node, order(node, "first", study="new"))
    clock.now += work_queue.OTHER_STUDY_TIMEOUT_S + 1
    processes.main.poll("third")
    assert not first.is_done


def test_own_program_serves_a_new_study_without_ending_its_epoch(node, monkeypatch):
    monkeypatch.setattr(work_loop, "HEARTBEAT_S", 0.01)
    with Site(node.socket) as site, contextlib.closing(iter(site.work(initial=weights(0)))) as loop:
        assign(node, order(node))
        next(loop).submit(weights(2), samples=10, metrics={"loss": 1.0})
        assign(node, order(node))
        work = next(loop)

        first = node.assign(order(node, "first", study="new"))
        assert node.wait_for_result(first, 10)
        assert not first.is_restartable
        assert work.progress(0.5) == ""
        assert work.submit(weights(2), samples=10)


@pytest.mark.slow
def test_supervisor_is_woken_by_auxiliary_work(node, tmp_path):
    from appliance.trainer.process.auxiliary_process import AuxiliaryProcess  # noqa: PLC0415 - imports PyTorch
    from appliance.trainer.process.task_process import ProcessSetup  # noqa: PLC0415 - as above

    process = AuxiliaryProcess(ProcessSetup(None, None, node.socket, tmp_path))
    assign(node, order(node))
    assert not process.poll(0.0, stopping=False)

    with process.wakeup_socket() as socket:
        assert select.select([socket], [], [], 0)[0] == []
        assign_sum(node)
        assert select.select([socket], [], [], 5)[0] == [socket]
