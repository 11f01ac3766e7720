"""The site API over its socket: what trains needs the client and NumPy, and whatever it sends is checked at once."""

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
from appliance.common.study import Study
from appliance.site import Site, client
from appliance.site.client import RoundOverError, Work
from appliance.site.work import ValidationMetrics, WorkKind, WorkOrder
from appliance.storage.models import PendingUpdate
from tests.process.waiting import until
from tests.unit.site.server import MOST_BYTES, Node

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


def base_of(node: Node) -> Digest:
    """Let the node hold a model, with the state of a strategy in it."""
    state = {f"{STATE_PREFIX}first/{name}": weights for name, weights in WEIGHTS.items()}
    return node.models.put(safetensors.numpy.save({**WEIGHTS, **state}))


def order(kind: WorkKind, round_: Round, base: Digest | None = None) -> WorkOrder:
    return WorkOrder(kind, round_, base, Study("three"), "three 1", 3)


def next_work(site: Site) -> Work:
    return next(site.work())


def test_a_round_from_the_order_to_the_kept_update(node: Node, site: Site) -> None:
    base = base_of(node)
    assignment = node.assign(order("train", 7, base))
    work = next_work(site)
    assert (work.kind, work.round, work.base) == ("train", 7, base)
    assert (work.study["name"], work.study["training"]["learning_rate"]) == ("three", 0.001)
    assert (work.task, work.classes) == ("three 1", 3)
    assert work.weights.keys() == WEIGHTS.keys(), "the strategy's state is nothing to train"
    assert work.progress(0.5) == ""
    assert assignment.fraction_done == 0.5
    counts = Counts.of_classes(np.eye(3, dtype=np.float32), np.arange(3), 3, 0.1)
    trained = {name: weights + 1 for name, weights in work.weights.items()}
    work.submit(trained, samples=600, counts=counts, epsilon=2.5)
    work.judged(0.9, 0.1)
    done = node.finished(assignment)
    assert done is not None
    assert (done.samples, done.counts, assignment.validation_metrics) == (
        600,
        counts.encode(),
        ValidationMetrics(0.9, 0.1),
    )
    assert done.epsilon == 2.5
    node.updates.save(PendingUpdate(bytes(16), "three", 7, base, done.samples, done.counts), done.digest)
    kept = node.updates.get()
    assert isinstance(kept, PendingUpdate)
    assert safetensors.numpy.load(bytes(kept.weights))["bias"].tolist() == [1, 1, 1]
    assert node.standing().absence is None


def test_the_first_model_needs_no_samples_and_no_counts_and_says_what_it_is_of(node: Node, site: Site) -> None:
    assignment = node.assign(WorkOrder("first", 0, None, Study("three")))
    work = next_work(site)
    assert (work.kind, work.base, work.task) == ("first", None, "")
    work.submit(WEIGHTS, task="three 1", classes=3)
    done = node.finished(assignment)
    assert done is not None
    assert (done.task, done.classes) == ("three 1", 3)
    assert node.updates.weights.has(done.digest)


def test_a_tally_takes_counts_and_no_weights(node: Node, site: Site) -> None:
    assignment = node.assign(order("judge", 9, base_of(node)))
    work = next_work(site)
    counts = Counts.of_classes(np.eye(3, dtype=np.float32), np.arange(3), 3, 0.1)
    with pytest.raises(OperatorError, match="the model has 2 tensors, and 0 are expected"):
        site.ask("PUT", f"/v1/work/{work.number}/update?samples=600", safetensors.numpy.save(WEIGHTS))
    # A script need not know: the client leaves the weights out.
    work.submit(WEIGHTS, samples=600, counts=counts, kept=counts + counts)
    done = node.finished(assignment)
    assert done is not None
    assert (done.samples, done.counts, done.kept) == (600, counts.encode(), (counts + counts).encode())
    node.assign(order("train", 10, base_of(node)))
    with pytest.raises(OperatorError, match="lacks the tensor bias"):
        next_work(site).submit({}, samples=600)


def test_a_script_that_trains_before_anything_is_to_be_trained_does_no_harm(node: Node, site: Site) -> None:
    """Each study with ``exchange = "sum"`` begins so, and a script need not know."""
    assignment = node.assign(order("describe", 1, base_of(node)))
    counts = Counts.of_classes(np.eye(3, dtype=np.float32), np.arange(3), 3, 0.1)
    next_work(site).submit(WEIGHTS, samples=600, counts=counts)
    done = node.finished(assignment)
    assert done is not None
    assert (done.samples, done.counts) == (600, b"")
    assert safetensors.numpy.load(node.updates.weights.require(done.digest, "the update")) == {}


def test_a_script_may_name_the_weights_with_which_a_study_begins(node: Node, site: Site) -> None:
    first = node.assign(WorkOrder("first", 0, None, Study("three")))
    with ThreadPoolExecutor(1) as thread:
        work = thread.submit(next, site.work(first=WEIGHTS))
        done = node.finished(first)
        assert done is not None
        assert node.updates.weights.require(done.digest, "the first model") == safetensors.numpy.save(WEIGHTS)
        node.assign(order("train", 1, base_of(node)))
        assert work.result(10).kind == "train"


def test_a_state_dict_may_have_tied_weights_and_count_batches(node: Node, site: Site) -> None:
    network = nn.Sequential(nn.Linear(3, 3), nn.BatchNorm1d(3), nn.Linear(3, 3))
    network[2].weight = network[0].weight
    node.assign(WorkOrder("first", 0, None, Study("three")))
    next_work(site).submit(network.state_dict())
    [digest] = node.updates.weights.digests()
    node.models.put(node.updates.weights.require(digest, "the first model"))
    node.assign(order("train", 1, digest))
    work = next_work(site)
    network.load_state_dict(work.weights)
    work.submit(network.state_dict(), samples=10)


def test_a_script_may_wait_for_one_study(node: Node, site: Site) -> None:
    with ThreadPoolExecutor(1) as thread, Site(node.socket) as other:
        work = thread.submit(next, site.work("four"))
        until(lambda: node.desk._pending_polls == 1, "the script waits")
        node.assign(order("train", 1, base_of(node)))
        assert next_work(other).study["name"] == "three"
        assert not work.done()
        node.assign(WorkOrder("train", 2, base_of(node), Study("four")))
        assert work.result(10).study["name"] == "four"


@pytest.mark.parametrize(
    ("change", "samples", "sentence"),
    [
        ({"bias": np.zeros(4, np.float32)}, 10, "the tensor bias is not of shape [3]"),
        ({"bias": np.full(3, np.nan, np.float32)}, 10, "the tensor bias holds a value that is not finite"),
        ({"bias": np.zeros(3, complex)}, 10, "the tensor bias holds complex128, and only real numbers travel"),
        ({"more": np.zeros(3, np.float32)}, 10, "the model has 3 tensors, and 2 are expected"),
        ({}, 0, "samples is missing: on how many training samples was this trained?"),
        ({"bias": np.zeros(MOST_BYTES, np.float32)}, 10, "a model may have 4000000 bytes"),
    ],
)
def test_what_does_not_fit_is_one_sentence_and_the_work_is_still_there(
    node: Node, site: Site, change: Weights, samples: int, sentence: str
) -> None:
    assignment = node.assign(order("train", 1, base_of(node)))
    work = next_work(site)
    with pytest.raises(OperatorError) as refused:
        work.submit({**WEIGHTS, **change}, samples=samples)
    assert sentence in str(refused.value)
    assert not assignment.is_done
    assert not node.updates.weights.digests(), "nothing is left of it"
    work.submit(WEIGHTS, samples=10)
    assert node.finished(assignment) is not None


def test_counts_that_contradict_each_other_are_refused(node: Node, site: Site) -> None:
    node.assign(order("train", 1, base_of(node)))
    work = next_work(site)
    with pytest.raises(OperatorError, match="the counts' length is wrong"):
        work.submit(WEIGHTS, samples=10, counts=b"rubbish")


def test_an_ended_training_is_told_how_and_can_hand_in_nothing(node: Node, site: Site) -> None:
    base = base_of(node)
    for how in ("pause", "stop"):
        assignment = node.assign(order("train", 1, base))
        work = next_work(site)
        node.end(assignment, how)
        assert node.finished(assignment) is None
        assert work.progress(0.1) == how
        with pytest.raises(RoundOverError):
            work.submit(WEIGHTS, samples=10)
    node.assign(order("train", 2, base))
    assert work.progress(0.2) == "stop", "another round is open"


def test_other_work_in_the_same_round_is_not_taken_for_the_work_under_way(node: Node, site: Site) -> None:
    """A round may be opened for another study, and a study's first model is made while a round is open."""
    training = node.assign(order("train", 1, base_of(node)))
    work = next_work(site)
    node.end(training, "pause")
    first = node.assign(order("first", 1, None))
    assert work.progress(0.5) == "pause"
    with pytest.raises(RoundOverError):
        work.submit(WEIGHTS, samples=10)
    next_work(site).submit(WEIGHTS)
    assert node.finished(first) is not None


def test_a_failure_is_one_sentence_and_the_trainer_goes_on(node: Node, site: Site) -> None:
    assignment = node.assign(order("train", 1, base_of(node)))
    next_work(site).fail("row 17 has no\nlabel")
    with pytest.raises(OperatorError, match=r"^row 17 has no label$"):
        node.finished(assignment)
    site.fail("data.path: there is no such file")
    assert (node.standing().absence, node.standing().reason) == ("task", "data.path: there is no such file")
    again = node.assign(order("train", 1, base_of(node)))
    next_work(site).submit(WEIGHTS, samples=1)
    assert node.finished(again) is not None
    assert node.standing().absence is None


def test_rows_that_may_tell_no_more_are_no_failure_of_the_task(node: Node, site: Site) -> None:
    assignment = node.assign(order("train", 1, base_of(node)))
    next_work(site).fail("the budget is spent", why="privacy")
    with pytest.raises(PrivacyError, match=r"^the budget is spent$"):
        node.finished(assignment)


def test_a_trainer_that_was_started_again_gets_the_same_work_again(node: Node) -> None:
    """The first one dies while it waits, and then while it trains."""
    waits = subprocess.Popen(
        [sys.executable, "-c", f"from appliance.site import Site; next(Site({str(node.socket)!r}).work())"]
    )
    until(lambda: node.desk._pending_polls == 1, "the trainer waits")
    waits.kill()
    waits.wait()
    until(lambda: node.desk._pending_polls == 0, "the node has noticed")
    assignment = node.assign(order("train", 1, base_of(node)))
    with Site(node.socket) as dies:
        assert next_work(dies).round == 1
    with Site(node.socket) as second:
        next_work(second).submit(WEIGHTS, samples=1)
    assert node.finished(assignment) is not None


def test_without_a_trainer_the_node_says_so_after_a_while(tmp_path: Path) -> None:
    now = 100.0
    with Node(tmp_path, lambda: Monotonic(now)) as node, Site(node.socket) as site:
        assert node.standing().absence is None, "it may be on its way"
        now += 21
        assert node.standing().absence == "trainer"
        node.assign(order("train", 1, base_of(node)))
        work = next_work(site)
        now += 299
        assert node.standing().absence is None, "a mini-batch may take long"
        assert work.progress(0.1) == ""
        now += 301
        assert node.standing().absence == "trainer"


def test_a_client_waits_for_a_node_that_does_not_run_yet(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(client, "RETRY_S", 0.01)
    socket, came = tmp_path / "site" / "site.sock", threading.Event()
    with Site(socket) as site:
        with pytest.raises(NodeGoneError, match="does not answer"):
            site.model("sha256:" + "0" * 64)

        def wait() -> None:
            assert next_work(site).round == 0
            came.set()

        threading.Thread(target=wait, daemon=True).start()
        with Node(tmp_path) as node:
            node.assign(order("first", 0))
            assert came.wait(20)


def test_a_waiting_trainer_goes_over_to_the_nodes_next_life(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(client, "RETRY_S", 0.01)
    with Site(tmp_path / "site" / "site.sock") as site, ThreadPoolExecutor(1) as thread:
        with Node(tmp_path) as node:
            work = thread.submit(next_work, site)
            until(lambda: node.desk._pending_polls == 1, "the trainer waits")
        with Node(tmp_path) as node:
            node.assign(order("first", 0))
            assert work.result(10).round == 0


def test_a_model_that_is_not_here_is_a_sentence(site: Site) -> None:
    for digest, sentence in (("sha256:" + "0" * 64, "not on this node"), ("sha256:x", "matching regex")):
        with pytest.raises(OperatorError, match=sentence):
            site.model(digest)


def test_the_client_imports_neither_torch_nor_the_daemon() -> None:
    """An existing script, with an environment of its own, needs NumPy and safetensors only."""
    program = (
        "import sys, appliance.site.client; "
        "print(*sorted({name.split('.')[0] for name in sys.modules} & {'torch', 'aiohttp', 'msgspec', 'cryptography'}))"
    )
    ran = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True)
    assert ran.stdout.strip() == ""


def test_the_names_that_a_strategy_uses_are_known_to_the_client() -> None:
    assert client.STRATEGY_PREFIX == STATE_PREFIX
