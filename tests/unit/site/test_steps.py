"""A program's optimizer steps, as its node sees them."""

import contextlib

import pytest
from msgspec.structs import replace

from appliance.site import Site, work_loop
from appliance.site.connection import Connection
from appliance.system import steps
from tests.end_to_end.process.waiting import until
from tests.unit.site.server import Node
from tests.unit.site.work_loop_helpers import Clock, order, weights

torch = pytest.importorskip("torch")
pytestmark = pytest.mark.slow


@pytest.fixture
def clock():
    return Clock()


@pytest.fixture
def node(tmp_path, clock, monkeypatch):
    monkeypatch.setattr(work_loop, "HEARTBEAT_S", 0.01)
    with Node(tmp_path, clock) as node:
        yield node


@pytest.fixture
def loop(node):
    with Site(node.socket) as site, contextlib.closing(iter(site.work())) as loop:
        yield loop


def step(count, assignment=None):
    """Take steps, and wait until the node knows all of them."""
    known = assignment.steps.done if assignment and assignment.steps else 0
    optimizer = torch.optim.SGD(torch.nn.Linear(1, 1).parameters(), lr=0.1)
    for _ in range(count):
        optimizer.step()
    if assignment:
        until(lambda: assignment.steps and assignment.steps.done == known + count, "the steps", within_s=5)


def test_previous_round_gives_the_fraction_and_the_time_left(node, loop, clock):
    first = node.assign(order(node))
    work = next(loop)
    step(3, first)
    assert (first.steps.expected, first.fraction_done) == (None, 0)
    step(27)
    work.submit(weights(2), samples=1)

    second = node.assign(order(node))
    work = next(loop)
    step(1, second)
    clock.now += 18
    step(9, second)
    work.progress(0.0)
    assert (second.steps.expected, second.steps.left_s, second.fraction_done) == (30, 40, 0.33)
    step(21, second)
    assert (second.steps.expected, second.fraction_done) == (None, 0)


def test_only_steps_a_rising_fraction_and_an_evaluation_advance_the_work(node, loop):
    torch.compiler.reset()  # an earlier test of this process may have compiled a module
    assignment = node.assign(order(node))
    work = next(loop)
    work.progress(0.5)
    work.progress(0.5)
    torch.nn.Linear(1, 1)(torch.ones(1))
    work.steps.report(work._site)
    assert assignment.advances == 1

    with steps.counting_forward_passes():
        torch.nn.Linear(1, 1)(torch.ones(1))
    until(lambda: assignment.advances == 2, "the evaluation", within_s=5)
    step(1, assignment)
    assert assignment.advances == 3


def test_steps_of_interrupted_work_advance_its_repetition(node, loop):
    interrupted = node.assign(order(node))
    next(loop)
    node.cancel(interrupted, "pause")
    repeated = node.assign(replace(interrupted.order))
    until(lambda: repeated in node.queue.unfinished, "the new work")
    step(1, repeated)
    assert repeated.advances


def test_steps_of_a_late_round_are_no_progress_of_the_next(node, loop):
    late = node.assign(order(node))
    next(loop)
    node.cancel(late, "stop")
    following = node.assign(replace(late.order, round=2, study_round=late.order.study_round + 1))
    until(lambda: following in node.queue.unfinished, "the new work")
    step(1)
    until(lambda: following.advances, "the advance", within_s=5)
    assert following.steps is None


def test_failure_disappears_once_the_retry_gets_further(node, loop):
    failed = node.assign(order(node))
    work = next(loop)
    step(2, failed)
    work.fail("out of memory")

    retry = node.assign(order(node))
    next(loop)
    step(2, retry)
    assert node.queue.problems
    step(1, retry)
    until(lambda: not node.queue.problems, "the failure disappears", within_s=5)
    assert retry.has_recovered
    assert [each.order for each in node.queue.take_failed_work()] == [failed.order]


def test_node_without_the_route_still_gets_the_result(node, loop, monkeypatch):
    ask = Connection.ask
    monkeypatch.setattr(
        Connection, "ask", lambda self, method, path, *body: ask(self, method, path.replace("/steps", "/none"), *body)
    )
    assignment = node.assign(order(node))
    work = next(loop)
    step(1)
    assert work.submit(weights(2), samples=1)
    assert assignment.steps is None


@pytest.mark.release
@pytest.mark.filterwarnings("ignore::DeprecationWarning")  # PyTorch's own imports
def test_hooks_do_not_make_pytorch_compile_again(request):
    request.addfinalizer(torch.compiler.reset)
    steps.StepReporter(1)
    model = torch.nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    compiled = torch.compile(model, backend="eager", fullgraph=True)
    compiled_step = torch.compile(optimizer.step, backend="eager")
    for number in range(4):
        with torch._dynamo.config.patch(error_on_recompile=number > 1), steps.counting_forward_passes():
            compiled(torch.ones(1)).sum().backward()
            compiled_step()
