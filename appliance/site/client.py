"""Python client for the site API. A custom training program needs nothing else from this package.

with Site() as site:
    for work in site.work():
        model.load_state_dict(work.weights)
        train(model, my_rows)
        work.submit(model.state_dict(), samples=len(my_rows))
"""

import http.client
import json
import logging
import os
import sys
import time
import urllib.parse
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from types import TracebackType
from typing import Any, Literal, Protocol, Self

import safetensors.numpy

from appliance.common.errors import NodeGoneError, OperatorError
from appliance.http.unix_sockets import UnixConnection
from appliance.site.float32_conversion import to_float32

SOCKET = Path("site") / "site.sock"
"""The site API's socket, relative to a node's state directory. It has its own subdirectory, so that a Unix group can be
given access to this API and to nothing else."""
INSTALLED = Path("/var/lib/p2pfl-node")
"""The state directory of the installed service."""
RESPONSE_TIMEOUT_S = 60.0
"""Default response timeout. It is longer than the node's long poll for work."""
RETRY_S = 0.5
_CHUNK_BYTES = 2**20
WARNING_DELAY_S = 10.0
"""Delay before an unreachable node is logged. A restarting node is back sooner."""
STRATEGY_PREFIX = "aggregation."
"""Tensors whose names begin with this belong to the aggregation strategy, not to the network."""


log = logging.getLogger(__name__)

Ending = Literal["", "pause", "stop"]
"""The node's reply to a progress report: ``pause`` (stop for now; training will resume), ``stop`` (the result is no
longer needed), or empty (keep going)."""
FailureKind = Literal["task", "privacy"]
"""Failure category that other sites see: ``task`` (the task failed) or ``privacy`` (the privacy budget is spent)."""


class Encodable(Protocol):
    """Evaluation statistics (``appliance.aggregation.counts``), or any object that can encode them as bytes."""

    def encode(self) -> bytes: ...


class RoundOverError(OperatorError):
    """The work is no longer needed: the cluster has moved on, or another trainer finished it first."""


class Site:
    """A trainer's connection to the local node. Every method raises OperatorError if the node rejects the request."""

    def __init__(self, socket: Path | str | None = None, answers_within_s: float = RESPONSE_TIMEOUT_S) -> None:
        """
        Args:
            socket: the node's site socket. Defaults to $P2PFL_SITE, then to the installed service's socket.
            answers_within_s: the response timeout.
        """
        self._socket = Path(socket or os.environ.get("P2PFL_SITE") or INSTALLED / SOCKET)
        self._connection = UnixConnection(self._socket, answers_within_s)

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._connection.close()

    def work(self, study: str | None = None, *, first: Mapping[str, Any] | None = None) -> "Iterator[Work]":
        """Yield work from the node indefinitely. Blocks until there is work, also while the node is not running.

        Args:
            study: yield only this study's work.
            first: the initial model's weights, for a study that this site starts. They are submitted automatically
                when the node requests them.
        """
        query = urllib.parse.urlencode({} if study is None else {"study": study})
        down_since: float | None = None
        while True:
            try:
                content = self.ask("GET", f"/v1/work?{query}")
                down_since = None
            except NodeGoneError as error:
                down_since = down_since or time.monotonic()
                if time.monotonic() > down_since + WARNING_DELAY_S:
                    log.warning("%s; retrying", error)
                    down_since = float("inf")
                time.sleep(RETRY_S)
                continue
            if not content:
                continue
            work = Work(self, json.loads(content))
            if work.kind == "first" and first is not None:
                work.submit(first)
            else:
                yield work

    def model(self, digest: str) -> bytes:
        """Return a model as safetensors bytes. The caller must verify them against the digest."""
        return self.ask("GET", f"/v1/models/{digest}")

    def spare_time(self) -> dict[str, Any]:
        """Return whether the trainer may train its local model while idle, as the JSON fields of ``IdlePolicy``."""
        policy: dict[str, Any] = json.loads(self.ask("GET", "/v1/spare-time"))
        return policy

    def gained(self, study: str, gain: bytes) -> None:
        """Report how much a global model improves on this site's local model. The report stays at this site.

        ``gain`` is a JSON-encoded ``model_metadata.Gain``.
        """
        self.ask("PUT", f"/v1/studies/{study}/gain", gain)

    def fail(self, reason: str, number: int | None = None, why: FailureKind = "task") -> None:
        """Report a one-line failure reason to the node's operator, for work ``number`` or, if None, for all work."""
        path = "/v1/failure" if number is None else f"/v1/work/{number}/failure?why={why}"
        self.ask("POST", path, reason.encode())

    def ask(self, method: str, path: str, body: bytes | memoryview | None = None) -> bytes:
        """Send a request and return the response body. Raises NodeGoneError if the node does not respond."""
        # The node closes idle connections, so only a failure on a new connection means that it is down.
        was_open = self._connection.sock is not None
        try:
            # In chunks, because the timeout applies to each as a whole.
            view = memoryview(body or b"").cast("B")
            chunks = (view[start : start + _CHUNK_BYTES] for start in range(0, len(view), _CHUNK_BYTES))
            self._connection.request(method, path, chunks, {"Content-Length": str(len(view))})
            response = self._connection.getresponse()
            content = response.read()
        except (OSError, http.client.HTTPException) as error:
            self._connection.close()  # the next request reconnects
            if was_open:
                return self.ask(method, path, body)
            raise NodeGoneError(f"the node at {self._socket} does not respond ({error})") from None
        if response.status == http.client.CONFLICT:
            raise RoundOverError(content.decode(errors="replace").strip())
        if response.status >= http.client.BAD_REQUEST:
            raise OperatorError(content.decode(errors="replace").strip() or f"the node returned HTTP {response.status}")
        return content


class Work:
    """One unit of work requested by the node.

    Attributes:
        kind: the type of work. Training anyway for ``judge`` and ``describe`` is harmless.

            - ``first``: submit the study's untrained initial model.
            - ``train``: train from the base model.
            - ``judge``: evaluate the base model, and submit only the evaluation statistics (``counts``).
            - ``describe``: a statistics round; submit only the number of samples.
        number: an ID that is unique on this node.
        round: the round that the work belongs to, counted across all studies. For an initial model, the next round.
        study_round: the number of the study's training round, from 1; 0 outside the training rounds. Use it for
            learning rate schedules and random seeds.
        base: the digest of the base model, which is the global model to start from; None if there is no model yet.
        study: the contents of the study file. ``study["training"]`` has the hyperparameters.
        task: the fingerprint of the study's task: its name, version and a hash of its tensor layout.
        classes: the number of classes, or 0 if the task is not classification.
        metrics: the names of the task's custom metrics, which ``counts`` must include.
    """

    def __init__(self, site: Site, order: Mapping[str, Any]) -> None:
        """``order`` is the work order as decoded from the node's JSON."""
        self._site = site
        self.order = order
        self.kind: str = order["kind"]
        self.number: int = order["number"]
        self.round: int = order["round"]
        self.study_round: int = order.get("study_round", self.round)  # a node of release 0.2 sends none
        self.base: str | None = order["base"]
        self.study: dict[str, Any] = order["study"]
        self.task: str = order["task"]
        self.classes: int = order["classes"]
        self.metrics: list[str] = order["metrics"]

    @property
    def weights(self) -> dict[str, Any]:
        """The base model's tensors by name: PyTorch tensors if torch is imported, else NumPy arrays."""
        return network_in(self._site.model(self.base or ""))

    def progress(self, share: float, problem: str = "") -> Ending:
        """Report the fraction done, 0 to 1. Return whether training must pause or stop.

        ``problem`` is a warning for this node's operator that does not stop training.
        """
        body = json.dumps({"share": share, "problem": problem}).encode()
        response = self._site.ask("POST", f"/v1/work/{self.number}/progress", body)
        ending: Ending = json.loads(response)["ending"]
        return ending

    def submit(
        self,
        weights: Mapping[str, Any] | bytes,
        *,
        samples: int = 0,
        counts: Encodable | bytes | None = None,
        task: str = "",
        classes: int = 0,
        metrics: Sequence[str] = (),
        epsilon: float = 0.0,
        kept: Encodable | bytes | None = None,
        multi_label: bool = False,
    ) -> None:
        """Submit the result.

        Args:
            weights: a state dict of PyTorch tensors or NumPy arrays, or safetensors bytes.
            samples: the number of training samples.
            counts: evaluation statistics of the base model on this site's validation set.
            task, classes, metrics: only for an initial model: the task's fingerprint, its number of classes, and the
                names of its custom metrics.
            multi_label: only for an initial model: whether a sample may belong to any number of the classes.
            epsilon: the privacy budget that the study has spent so far, if you train with differential privacy.
            kept: evaluation statistics of the base model on further held-out samples. They are used for this site's
                status and never leave the site.
        """
        if self.kind == "describe" and not self.order["columns"]:
            weights, counts, kept = {}, None, None  # only the sample count is needed
        for route, statistics in (("counts", counts), ("kept", kept)):
            if statistics is not None:
                content = statistics if isinstance(statistics, bytes) else statistics.encode()
                self._site.ask("PUT", f"/v1/work/{self.number}/{route}", content)
        if self.kind == "judge":
            weights = {}  # only the statistics are needed
        task_info = {"task": task, "classes": classes, "metrics": metrics} | ({"multi_label": 1} if multi_label else {})
        query = urllib.parse.urlencode({"samples": samples, "epsilon": epsilon, **task_info}, doseq=True)
        self._site.ask("PUT", f"/v1/work/{self.number}/update?{query}", _encode_weights(weights))

    def judged(self, accuracy: float, loss: float) -> None:
        """Report the validation metrics of the submitted weights, for this site's own status."""
        body = json.dumps({"accuracy": accuracy, "loss": loss}).encode()
        self._site.ask("POST", f"/v1/work/{self.number}/judged", body)

    def fail(self, reason: str, why: FailureKind = "task") -> None:
        """Report a one-line failure reason to this node's operator. The node requests the work again later."""
        self._site.fail(reason, self.number, why)


def network_in(content: bytes) -> dict[str, Any]:
    """Load a model's tensors, excluding strategy state: PyTorch tensors if torch is imported, else NumPy arrays."""
    library = _safetensors_torch() if "torch" in sys.modules else safetensors.numpy
    return {name: tensor for name, tensor in library.load(content).items() if not name.startswith(STRATEGY_PREFIX)}


def _encode_weights(weights: Mapping[str, Any] | bytes) -> bytes:
    if isinstance(weights, bytes):
        return weights
    return bytes(safetensors.numpy.save({name: to_float32(name, value) for name, value in weights.items()}))


def _safetensors_torch() -> Any:
    import safetensors.torch  # noqa: PLC0415 - imports torch, which not all trainers use

    return safetensors.torch
