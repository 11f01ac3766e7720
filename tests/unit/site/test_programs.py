"""Several programs at one site, and programs that are still in a batch queue."""

import contextlib
import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest

from appliance.common.errors import OperatorError
from appliance.node.api import site_server
from appliance.node.api.work_queue import BUSY_TRAINER_TIMEOUT_S, IDLE_TRAINER_TIMEOUT_S, OTHER_STUDY_TIMEOUT_S
from appliance.site import Site
from appliance.site.client import Work, WorkHeldError
from appliance.system import http_server
from tests.end_to_end.process.waiting import pass_time, until
from tests.unit.site.server import Node
from tests.unit.site.work_loop_helpers import Clock, order, weights

HOLDER = "import sys; from p2pfl_node import Site; w = next(Site(sys.argv[1]).work()); print(flush=True); input()"


@pytest.fixture(autouse=True)
def short_waits(monkeypatch):
    monkeypatch.setattr(site_server, "LONG_POLL_TIMEOUT_S", 0.05)
    monkeypatch.setattr(http_server, "IDLE_TIMEOUT_S", 0.1)


@pytest.fixture
def clock():
    return Clock()


@pytest.fixture
def node(tmp_path, clock):
    with Node(tmp_path, clock) as node:
        yield node


@pytest.fixture
def program(node):
    """Create programs. Each is a function that polls once, in its own thread, and returns work or None."""
    with contextlib.ExitStack() as stack:

        def create(study=None):
            site, thread = stack.enter_context(Site(node.socket)), stack.enter_context(ThreadPoolExecutor(1))

            def poll():
                found = thread.submit(site._connection.poll, study).result(10)
                return found and Work(site, found)

            return poll

        yield create


def test_second_process_is_refused_until_the_holder_is_killed(node):
    assignment = node.assign(order(node))
    command = [sys.executable, "-c", HOLDER, node.socket]
    with Site(node.socket) as site, subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as holder:
        try:
            holder.stdout.readline()
            with pytest.raises(WorkHeldError, match=f"process {holder.pid} "):
                next(iter(site.work()))
            site.fail("it was refused")  # as the supervisor of release 0.3 does
            assert node.trainer_status().absence is None
        finally:
            holder.kill()
        holder.wait()
        assert next(site.work()).number == assignment.order.number


def test_device_is_known_while_the_program_that_named_it_runs(node):
    node.assign(order(node))
    with Site(node.socket) as site:
        path = f"/v1/work/{site._connection.poll(None)['number']}/device"
        assert node.queue.device == ""  # as with a trainer of release 0.3
        with pytest.raises(OperatorError):
            site.ask("PUT", path, b'{"name": "\\u001b[2J"}')
        site.ask("PUT", path, b'{"name": "cuda (NVIDIA L4)"}')
        assert node.queue.device == "cuda (NVIDIA L4)"
    until(lambda: not node.queue.device, "the node forgets the device")


@pytest.mark.parametrize(("first", "second"), [(None, None), ("s", "s"), (None, "s")])
def test_second_program_is_refused_also_between_rounds(node, program, first, second):
    holder, rival = program(first), program(second)
    node.assign(order(node))
    holder().submit(weights(2), samples=1)
    with pytest.raises(WorkHeldError, match=f"process {os.getpid()} "):
        rival()
    node.assign(order(node))
    assert holder()


def test_holder_keeps_the_work_while_its_connection_is_idle_and_loses_it_when_it_hangs(node, program, clock):
    node.assign(order(node))
    holder, rival = program(), program()
    holder()
    pass_time(3 * http_server.IDLE_TIMEOUT_S)
    clock.now += BUSY_TRAINER_TIMEOUT_S - 1
    with pytest.raises(WorkHeldError):
        rival()
    clock.now += 2
    assert rival()
    with pytest.raises(WorkHeldError):
        holder()


def test_program_for_one_study_has_precedence_over_a_later_one_for_all(node, program):
    own, general = program("s"), program()
    assert own() is None
    node.assign(order(node))
    assert general() is None
    own().submit(weights(2), samples=1)
    node.assign(order(node, study="other"))
    assert (own(), general().study["name"]) == (None, "other")


def test_program_that_fails_a_study_leaves_it_to_the_studys_own(node, program):
    node.assign(order(node))
    program()().fail("this program trains another model")
    node.assign(order(node))
    assert program("s")()


def test_thread_may_replace_its_site_without_closing_it(node):
    node.assign(order(node))
    with Site(node.socket) as earlier, Site(node.socket) as later:
        assert next(earlier.work()).number == next(later.work()).number


def test_client_without_a_token_may_poll_on_two_connections(node):
    node.assign(order(node))
    with Site(node.socket) as main, Site(node.socket) as heartbeat:
        assert main.ask("GET", "/v1/work") == heartbeat.ask("GET", "/v1/work") != b""


def test_site_is_absent_only_from_a_study_that_no_program_serves(node, program, clock):
    other = program("other")
    clock.now += IDLE_TRAINER_TIMEOUT_S
    other()
    assert node.trainer_status().absence is None
    assert (node.serves("s"), node.serves("other")) == (False, True)
    program("s")()
    assert node.serves("s")


def test_polls_for_another_study_do_not_shorten_a_busy_programs_timeout(node, program, clock):
    node.assign(order(node))
    program("s")()
    clock.now += BUSY_TRAINER_TIMEOUT_S - 1
    program("other")()
    assert node.serves("s")


def test_queued_job_is_awaited_and_named_until_it_takes_the_work(node, clock):
    with Site(node.socket) as site:
        site.expect_job(3600, "4711")
        node.assign(order(node))
        clock.now += 3000
        status = node.trainer_status()
        assert (status.absence, status.job_wait.until) == (None, clock.now + 600)
        assert "4711" in status.job_wait.reason
        next(site.work()).submit(weights(2), samples=1)
        node.assign(order(node))
        clock.now += 500
        assert node.trainer_status().job_wait, "the declaration covers the next job too"
        next(site.work())
        assert node.trainer_status().job_wait is None


@pytest.mark.parametrize("end", ["timeout", "withdrawal", "other study"])
def test_wait_for_a_queued_job_ends(node, clock, end):
    with Site(node.socket) as site:
        site.expect_job(3600, study="s")
        clock.now += 3600 if end == "timeout" else 60
        if end == "withdrawal":
            site.expect_job(0, study="s")
    assert not node.serves("other" if end == "other study" else "s")


def test_initial_model_waits_for_a_queued_job_beside_another_studys_program(node, program, clock):
    with Site(node.socket) as site:
        site.expect_job(3600, study="s")
    first = node.assign(order(node, "first"))
    until(lambda: first in node.queue.unfinished, "the work is queued")
    clock.now += OTHER_STUDY_TIMEOUT_S + 1
    assert (program("other")(), first.is_done) == (None, False)


@pytest.mark.parametrize("is_reboot", [False, True])
def test_declaration_outlasts_a_restart_but_not_its_timeout(tmp_path, clock, is_reboot):
    clock.now = 1e6
    with Node(tmp_path, clock) as node, Site(node.socket) as site:
        site.expect_job(3600)
    clock.now = 0.0 if is_reboot else clock.now
    with Node(tmp_path, clock) as node:
        clock.now += 3599
        assert node.trainer_status().absence is None
        clock.now += 2
        assert node.trainer_status().absence == "trainer"


@pytest.mark.parametrize("arguments", [(-1,), (float("inf"),), (60, "two\nlines")])
def test_invalid_declaration_is_rejected(node, arguments):
    with Site(node.socket) as site, pytest.raises(OperatorError):
        site.expect_job(*arguments)
