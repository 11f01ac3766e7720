"""The node takes a private script's result only from the private loop that the trainer has started."""

import pytest
from safetensors.numpy import save

from appliance.common.errors import OperatorError
from appliance.common.ids import compute_digest
from appliance.protocol.settings import Privacy, Rounds, TaskSettings
from appliance.protocol.study import Study
from appliance.site.channel_messages import Grant
from appliance.site.client import Site
from appliance.site.order_source import OrderSource
from appliance.site.private_rounds import PrivateSite, report_locally, submit
from appliance.site.work import Result, Work
from appliance.site.work_orders import WorkOrder
from tests.unit.site.server import Node

STUDY = Study(
    name="dp",
    task=TaskSettings("script", bundle=compute_digest(b"code")),
    rounds=Rounds(last=2),
    privacy=Privacy(exchange="sum", epsilon=1.0, mechanism="dp-sgd"),
)
GRANT = Grant(rows=512, steps=0, rate=0.1, noise=1.0, epsilon=0.5)


@pytest.fixture
def node(tmp_path):
    with Node(tmp_path) as node:
        yield node


@pytest.fixture
def assignment(node):
    return node.assign(WorkOrder(kind="judge", round=1, base=node.models.put(save({})), study=STUDY))


@pytest.fixture
def work(node, assignment):
    with PrivateSite(node.socket) as site:
        site._connection.is_trainer = True
        yield next(site.work("dp"))


def test_only_the_noisy_size_and_the_epsilon_are_in_the_result(node, assignment, work):
    assert submit(work, GRANT, {})
    report_locally(work, {"loss": 0.25, "dice": 0.5}, samples=7)

    result = node.wait_for_result(assignment)
    assert (result.samples, result.epsilon, result.kept) == (512, 0.5, b"")
    metrics = node.evaluations.get("dp").metrics
    assert (metrics.loss, metrics.own, metrics.samples) == (0.25, {"dice": 0.5}, 7)


@pytest.mark.parametrize(
    ("arguments", "cause"),
    [({}, "ledger"), ({"metrics": {"loss": 1.0}}, "no metrics"), ({"counts": b"1"}, "no metrics")],
)
def test_ordinary_submission_is_rejected(assignment, work, arguments, cause):
    with pytest.raises(OperatorError, match=cause):
        work.submit({}, samples=500, epsilon=0.5, **arguments)
    assert not assignment.is_done


def test_update_with_classes_is_rejected(work):
    query = {"samples": 512, "epsilon": 0.5, "mechanism": "dp-sgd", "classes": 3}
    with pytest.raises(OperatorError, match="no metrics"):
        work._send(Result(weights=save({}), query=query))


@pytest.mark.parametrize("study", [None, "dp"])
def test_program_that_the_trainer_has_not_started_gets_no_work(node, assignment, study):
    with PrivateSite(node.socket) as site:
        assert site._connection.poll(study, 10.0) is None
    with pytest.raises(OperatorError, match="p2pfl-node trainer"):
        node.wait_for_result(assignment)


def test_program_that_the_trainer_has_not_started_cannot_submit(node, assignment, work):
    with PrivateSite(node.socket) as site, pytest.raises(OperatorError, match="trainer starts"):
        submit(Work(site._connection, work.order), GRANT, {})
    assert not assignment.is_done


def test_public_loop_fails_the_work(node, assignment, work):
    with Site(node.socket) as site:
        orders = OrderSource(site._connection, "dp", until_finished=False, trains_privately=site._trains_privately)
        assert orders.reject_if_unsupported(site._connection, work.order)
    with pytest.raises(OperatorError, match="train_private"):
        node.wait_for_result(assignment)
