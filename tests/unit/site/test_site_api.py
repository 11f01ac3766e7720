"""The site API over its Unix socket: the client, and the server's validation of submissions."""

import subprocess
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import numpy as np
import pytest
import safetensors.numpy
from numpy.typing import NDArray
from torch import nn

from appliance.aggregation.counts import Counts
from appliance.aggregation.serialization import STATE_PREFIX
from appliance.common.errors import NodeGoneError, OperatorError, PrivacyError
from appliance.common.ids import Digest, Monotonic, Round
from appliance.federation.storage.updates import PendingUpdate
from appliance.protocol.study import Study
from appliance.site import Site, connection
from appliance.site.client import RoundOverError, Work
from appliance.site.work_orders import ValidationMetrics, WorkKind, WorkOrder
from tests.end_to_end.process.waiting import until
from tests.unit.site.server import MAX_BYTES, Node

Weights = dict[str, NDArray[np.float32]]
WEIGHTS: Weights = {"bias": np.zeros(3, np.float32), "weight": np.ones((3, 4), np.float32)}


@pytest.fixture
def node(tmp_path: Path) -> Iterator[Node]:
    with Node(tmp_path) as node:
        yield node


@pytest.fixture
def site(node: Node) -> Iterator[Site]:
    with Site(node.socket) as site:
        yield site


def store_base(node: Node) -> Digest:
    """Store a model that includes server optimizer state, and return its digest."""
    state = {f"{STATE_PREFIX}first/{name}": weights for name, weights in WEIGHTS.items()}
    return node.models.put(safetensors.numpy.save({**WEIGHTS, **state}))


def order(kind: WorkKind, round_: Round, base: Digest | None = None) -> WorkOrder:
    return WorkOrder(kind, round_, base, Study("three"), "three 1", 3)


def next_work(site: Site) -> Work:
    return next(site.work())


def test_training_order_results_in_pending_update(node: Node, site: Site) -> None:
    base = store_base(node)
    assignment = node.assign(order("train", 7, base))
    work = next_work(site)
    assert (work.kind, work.round, work.base) == ("train", 7, base)
    assert (work.study["name"], work.study["training"]["learning_rate"]) == ("three", 0.001)
    assert (work.task, work.classes) == ("three 1", 3)
    assert work.weights.keys() == WEIGHTS.keys(), "the strategy's state is stripped"
    assert work.progress(0.5) == ""
    assert assignment.fraction_done == 0.5
    counts = Counts.of_classes(np.eye(3, dtype=np.float32), np.arange(3), 3, 0.1)
    trained = {name: weights + 1 for name, weights in work.weights.items()}
    work.submit(trained, samples=600, counts=counts, epsilon=2.5)
    work.judged(0.9, 0.1)
    result = node.wait_for_result(assignment)
    assert result is not None
    assert (result.samples, result.counts, assignment.validation_metrics) == (
        600,
        counts.encode(),
        ValidationMetrics(0.9, 0.1),
    )
    assert result.epsilon == 2.5
    node.updates.save(PendingUpdate(bytes(16), "three", 7, base, result.samples, result.counts), result.digest)
    pending = node.updates.get("three")
    assert isinstance(pending, PendingUpdate)
    assert safetensors.numpy.load(bytes(pending.weights))["bias"].tolist() == [1, 1, 1]
    assert node.trainer_status().absence is None


def test_initial_model_is_submitted_with_task_and_without_samples(node: Node, site: Site) -> None:
    assignment = node.assign(WorkOrder("first", 0, None, Study("three")))
    work = next_work(site)
    assert (work.kind, work.base, work.task) == ("first", None, "")
    work.submit(WEIGHTS, task="three 1", classes=3)
    result = node.wait_for_result(assignment)
    assert result is not None
    assert (result.task, result.classes) == ("three 1", 3)
    assert node.updates.weights.has(result.digest)


def test_evaluation_order_accepts_statistics_but_no_weights(node: Node, site: Site) -> None:
    assignment = node.assign(order("judge", 9, store_base(node)))
    work = next_work(site)
    counts = Counts.of_classes(np.eye(3, dtype=np.float32), np.arange(3), 3, 0.1)
    with pytest.raises(OperatorError, match=r"2 tensors.* 0 .*expected"):
        site.ask("PUT", f"/v1/work/{work.number}/update?samples=600", safetensors.numpy.save(WEIGHTS))
    # The client omits the weights, so a script needs no special case.
    work.submit(WEIGHTS, samples=600, counts=counts, kept=counts + counts)
    result = node.wait_for_result(assignment)
    assert result is not None
    assert (result.samples, result.counts, result.kept) == (600, counts.encode(), (counts + counts).encode())
    node.assign(order("train", 10, store_base(node)))
    with pytest.raises(OperatorError, match="lacks the tensor bias"):
        next_work(site).submit({}, samples=600)


def test_weights_submitted_in_statistics_round_are_dropped(node: Node, site: Site) -> None:
    """Every study with ``exchange = "sum"`` starts with such a round, and a script needs no special case for it."""
    assignment = node.assign(order("describe", 1, store_base(node)))
    counts = Counts.of_classes(np.eye(3, dtype=np.float32), np.arange(3), 3, 0.1)
    next_work(site).submit(WEIGHTS, samples=600, counts=counts)
    result = node.wait_for_result(assignment)
    assert result is not None
    assert (result.samples, result.counts) == (600, b"")
    assert safetensors.numpy.load(node.updates.weights.require(result.digest, "the update")) == {}


def test_work_iterator_submits_given_initial_weights(node: Node, site: Site) -> None:
    first = node.assign(WorkOrder("first", 0, None, Study("three")))
    with ThreadPoolExecutor(1) as thread:
        work = thread.submit(next, site.work(initial=WEIGHTS))
        result = node.wait_for_result(first)
        assert result is not None
        submitted = safetensors.numpy.load(node.updates.weights.require(result.digest, "the initial model"))
        node.assign(order("train", 1, store_base(node)))
        assert work.result(10).kind == "train"
    assert safetensors.numpy.save(submitted) == safetensors.numpy.save(WEIGHTS)


def test_state_dict_with_tied_weights_and_batchnorm_round_trips(node: Node, site: Site) -> None:
    network = nn.Sequential(nn.Linear(3, 3), nn.BatchNorm1d(3), nn.Linear(3, 3))
    network[2].weight = network[0].weight
    node.assign(WorkOrder("first", 0, None, Study("three")))
    next_work(site).submit(network.state_dict())
    [digest] = node.updates.weights.digests()
    node.models.put(node.updates.weights.require(digest, "the initial model"))
    node.assign(order("train", 1, digest))
    work = next_work(site)
    network.load_state_dict(work.weights)
    work.submit(network.state_dict(), samples=10)


def test_work_iterator_filters_by_study(node: Node, site: Site) -> None:
    with ThreadPoolExecutor(1) as thread, Site(node.socket) as other:
        work = thread.submit(next, site.work("four"))
        until(lambda: node.queue._pending_polls == 1, "the script waits")
        node.assign(order("train", 1, store_base(node)))
        assert next_work(other).study["name"] == "three"
        assert not work.done()
        node.assign(WorkOrder("train", 2, store_base(node), Study("four")))
        assert work.result(10).study["name"] == "four"


def test_validation_only_site_needs_no_training_samples(node: Node, site: Site) -> None:
    assignment = node.assign(
        WorkOrder("judge", 41, store_base(node), Study("s"), study_round=3, is_validation_only=True)
    )
    work = next_work(site)
    assert (work.kind, work.round, work.study_round) == ("judge", 41, 3)
    work.submit(WEIGHTS)
    assert assignment.wait().samples == 0


@pytest.mark.parametrize(
    ("change", "samples", "message"),
    [
        ({"bias": np.zeros(4, np.float32)}, 10, "the tensor bias is not of shape [3]"),
        ({"bias": np.full(3, np.nan, np.float32)}, 10, "the tensor bias holds a value that is not finite"),
        ({"bias": np.zeros(3, complex)}, 10, "the tensor bias has dtype complex128"),
        ({"more": np.zeros(3, np.float32)}, 10, "the model has 3 tensors, and 2 are expected"),
        ({}, 0, "samples is missing"),
        ({"bias": np.zeros(MAX_BYTES, np.float32)}, 10, "exceeds 4000000 bytes"),
    ],
)
def test_invalid_update_is_rejected_and_can_be_resubmitted(
    node: Node, site: Site, change: Weights, samples: int, message: str
) -> None:
    assignment = node.assign(order("train", 1, store_base(node)))
    work = next_work(site)
    with pytest.raises(OperatorError) as raised:
        work.submit({**WEIGHTS, **change}, samples=samples)
    assert message in str(raised.value)
    assert not assignment.is_done
    assert not node.updates.weights.digests(), "the rejected update is not stored"
    work.submit(WEIGHTS, samples=10)
    assert node.wait_for_result(assignment) is not None


def test_malformed_evaluation_statistics_are_rejected(node: Node, site: Site) -> None:
    node.assign(order("train", 1, store_base(node)))
    work = next_work(site)
    with pytest.raises(OperatorError, match=r"statistics .* wrong length"):
        work.submit(WEIGHTS, samples=10, counts=b"rubbish")


def test_cancelled_work_reports_ending_and_rejects_submission(node: Node, site: Site) -> None:
    base = store_base(node)
    for ending in ("pause", "stop"):
        assignment = node.assign(order("train", 1, base))
        work = next_work(site)
        node.cancel(assignment, ending)
        assert node.wait_for_result(assignment) is None
        assert work.progress(0.1) == ending
        with pytest.raises(RoundOverError):
            work.submit(WEIGHTS, samples=10)
    node.assign(order("train", 2, base))
    assert work.progress(0.2) == "stop", "another round is open"


def test_new_order_in_same_round_does_not_revive_cancelled_work(node: Node, site: Site) -> None:
    """A round number can be reused for another study, and an initial model is created while a round is open."""
    training = node.assign(order("train", 1, store_base(node)))
    work = next_work(site)
    node.cancel(training, "pause")
    first = node.assign(order("first", 1, None))
    assert work.progress(0.5) == "pause"
    with pytest.raises(RoundOverError):
        work.submit(WEIGHTS, samples=10)
    next_work(site).submit(WEIGHTS)
    assert node.wait_for_result(first) is not None


def test_reported_failure_is_one_line_and_clears_after_success(node: Node, site: Site) -> None:
    assignment = node.assign(order("train", 1, store_base(node)))
    next_work(site).fail("row 17 has no\nlabel")
    with pytest.raises(OperatorError, match=r"^row 17 has no label$"):
        node.wait_for_result(assignment)
    site.fail("data.path: there is no such file")
    assert (node.trainer_status().absence, node.trainer_status().reason) == ("task", "data.path: there is no such file")
    again = node.assign(order("train", 1, store_base(node)))
    next_work(site).submit(WEIGHTS, samples=1)
    assert node.wait_for_result(again) is not None
    assert node.trainer_status().absence is None


def test_reported_error_keeps_its_fields(node: Node, site: Site) -> None:
    error = OperatorError("a file is missing", kind="pinned-files", remedy="install it", command=["cp", "a b", "c"])
    assignment = node.assign(order("train", 1, store_base(node)))

    next_work(site).fail(error)

    with pytest.raises(OperatorError) as raised:
        node.wait_for_result(assignment)
    assert raised.value.fields == error.fields


def test_privacy_failure_raises_privacy_error(node: Node, site: Site) -> None:
    assignment = node.assign(order("train", 1, store_base(node)))
    next_work(site).fail("the budget is spent", why="privacy")
    with pytest.raises(PrivacyError, match=r"^the budget is spent$"):
        node.wait_for_result(assignment)


@pytest.mark.slow
def test_restarted_trainer_receives_same_work_again(node: Node) -> None:
    """One trainer dies while polling, and another while training."""
    polling = subprocess.Popen(
        [sys.executable, "-c", f"from appliance.site import Site; next(Site({str(node.socket)!r}).work())"]
    )
    until(lambda: node.queue._pending_polls == 1, "the trainer waits")
    polling.kill()
    polling.wait()
    until(lambda: node.queue._pending_polls == 0, "the node has noticed")
    assignment = node.assign(order("train", 1, store_base(node)))
    with Site(node.socket) as crashing:
        assert next_work(crashing).round == 1
    with Site(node.socket) as second:
        next_work(second).submit(WEIGHTS, samples=1)
    assert node.wait_for_result(assignment) is not None


def test_silent_trainer_is_reported_absent_after_timeout(tmp_path: Path) -> None:
    now = 100.0
    with Node(tmp_path, lambda: Monotonic(now)) as node, Site(node.socket) as site:
        assert node.trainer_status().absence is None, "it may still be starting"
        now += 21
        assert node.trainer_status().absence == "trainer"
        node.assign(order("train", 1, store_base(node)))
        work = next_work(site)
        now += 299
        assert node.trainer_status().absence is None, "a mini-batch may take long"
        assert work.progress(0.1) == ""
        now += 301
        assert node.trainer_status().absence == "trainer"


def test_client_waits_for_node_to_start(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connection, "RETRY_S", 0.01)
    socket, received = tmp_path / "site" / "site.sock", threading.Event()
    with Site(socket) as site:
        with pytest.raises(NodeGoneError, match="does not respond"):
            site.model("sha256:" + "0" * 64)

        def wait() -> None:
            assert next_work(site).round == 0
            received.set()

        threading.Thread(target=wait, daemon=True).start()
        with Node(tmp_path) as node:
            node.assign(order("first", 0))
            assert received.wait(20)


def test_polling_client_reconnects_after_node_restart(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connection, "RETRY_S", 0.01)
    with Site(tmp_path / "site" / "site.sock") as site, ThreadPoolExecutor(1) as thread:
        with Node(tmp_path) as node:
            work = thread.submit(next_work, site)
            until(lambda: node.queue._pending_polls == 1, "the trainer waits")
        with Node(tmp_path) as node:
            node.assign(order("first", 0))
            assert work.result(10).round == 0


def test_unknown_or_malformed_model_digest_is_rejected(site: Site) -> None:
    for digest, message in (("sha256:" + "0" * 64, "not on this node"), ("sha256:x", "matching regex")):
        with pytest.raises(OperatorError, match=message):
            site.model(digest)


def test_client_imports_neither_torch_nor_daemon_dependencies() -> None:
    """A user's script, in its own environment, needs only the client's dependencies: NumPy, safetensors and msgspec."""
    program = (
        "import sys, appliance.site.client; "
        "print(*sorted({name.split('.')[0] for name in sys.modules} & {'torch', 'aiohttp', 'scipy', 'cryptography'}))"
    )
    completed = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True)
    assert completed.stdout.strip() == ""
