"""The Python client of the site API. A program that trains at a site needs no other part of this package.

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
from appliance.http.unix import UnixConnection
from appliance.site.dtypes import float32_of

SOCKET = Path("site") / "site.sock"
"""In a node's state folder. It has a folder of its own, whose group may train for this node, and nothing else."""
INSTALLED = Path("/var/lib/p2pfl-node")
ANSWERS_WITHIN_S = 60.0
"""Longer than the node holds a request for work."""
RETRY_S = 0.5
SAID_AFTER_S = 10.0
"""The log names a missing node only after this time: a node that restarts is back sooner."""
STRATEGY_PREFIX = "aggregation."
"""Tensors whose names begin with this belong to the aggregation strategy, not to the network."""


log = logging.getLogger(__name__)

Ending = Literal["", "pause", "stop"]
"""How a training ends early. ``pause``: it resumes later. ``stop``: nobody needs it any more. Empty: it goes on."""
FailureKind = Literal["task", "privacy"]
"""What other sites are told of a failure. ``task``: it failed. ``privacy``: this site's privacy budget is spent."""


class Encodable(Protocol):
    """Counts (``appliance.aggregation.counts``), or any other object that returns their bytes."""

    def encode(self) -> bytes: ...


class RoundOverError(OperatorError):
    """Nobody waits for this work any more: the cluster went on, or another trainer was faster."""


class Site:
    """This machine's node, for its trainer. Every method raises OperatorError if the node refuses the request."""

    def __init__(self, socket: Path | str | None = None, answers_within_s: float = ANSWERS_WITHIN_S) -> None:
        """
        Args:
            socket: the node's; by default the one in P2PFL_SITE, or the installed service's.
            answers_within_s: the timeout for the node's answer.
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
        """Yield the node's work for ever. Waits until there is work, and also for a node that does not run yet.

        Args:
            study: yield only this study's work.
            first: the weights of the first model, for a study that this site starts; submitted when the node asks for
                them.
        """
        query = urllib.parse.urlencode({} if study is None else {"study": study})
        gone_at: float | None = None
        while True:
            try:
                content = self.ask("GET", f"/v1/work?{query}")
                gone_at = None
            except NodeGoneError as error:
                gone_at = gone_at or time.monotonic()
                if time.monotonic() > gone_at + SAID_AFTER_S:
                    log.warning("%s; waiting until it does", error)
                    gone_at = float("inf")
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
        """Return a model's safetensors bytes. The caller must compare them with the digest."""
        return self.ask("GET", f"/v1/models/{digest}")

    def spare_time(self) -> dict[str, Any]:
        """Return what this site's trainer may do for itself while the node needs nothing."""
        found: dict[str, Any] = json.loads(self.ask("GET", "/v1/spare-time"))
        return found

    def gained(self, study: str, gain: bytes) -> None:
        """Report this site's gain from a common model, as JSON of ``words.models.Gain``. No other site is told."""
        self.ask("PUT", f"/v1/studies/{study}/gain", gain)

    def fail(self, reason: str, number: int | None = None, why: FailureKind = "task") -> None:
        """Tell the node's operator in one sentence why the work with this number fails; None: why all work does."""
        path = "/v1/failure" if number is None else f"/v1/work/{number}/failure?why={why}"
        self.ask("POST", path, reason.encode())

    def ask(self, method: str, path: str, body: bytes | memoryview | None = None) -> bytes:
        """Return the node's answer to a request. Raises NodeGoneError if the node does not answer."""
        # The node closes idle connections: only a fresh one shows whether the node runs.
        was_open = self._connection.sock is not None
        try:
            self._connection.request(method, path, body)
            answer = self._connection.getresponse()
            content = answer.read()
        except (OSError, http.client.HTTPException) as error:
            self._connection.close()  # the next request opens it again
            if was_open:
                return self.ask(method, path, body)
            raise NodeGoneError(f"the node at {self._socket} does not answer ({error})") from None
        if answer.status == http.client.CONFLICT:
            raise RoundOverError(content.decode(errors="replace").strip())
        if answer.status >= http.client.BAD_REQUEST:
            raise OperatorError(content.decode(errors="replace").strip() or f"the node answers {answer.status}")
        return content


class Work:
    """One piece of work that the node asks for.

    Attributes:
        kind: ``first``: submit the untrained model with which the study begins. ``train``: train from the base.
            ``judge``: submit only the base's counts, no weights. ``describe``: submit only the number of samples. It
            does no harm to train with ``judge`` and ``describe``, too.
        number: unique among all work of this node.
        round: the round that the work is for; for a study's first model, the next one.
        base: the digest of the model to start from; None before the first model.
        study: the study file's content; ``study["training"]`` has the learning rate and so on.
        task: the fingerprint of the study's task.
        classes: how many classes the task has; 0 if it isn't a classification.
        metrics: the names of the task's own metrics, which the counts must have.
    """

    def __init__(self, site: Site, order: Mapping[str, Any]) -> None:
        """``order``: the node's JSON."""
        self._site = site
        self.order = order
        self.kind: str = order["kind"]
        self.number: int = order["number"]
        self.round: int = order["round"]
        self.base: str | None = order["base"]
        self.study: dict[str, Any] = order["study"]
        self.task: str = order["task"]
        self.classes: int = order["classes"]
        self.metrics: list[str] = order["metrics"]

    @property
    def weights(self) -> dict[str, Any]:
        """The base model's tensors by name: PyTorch tensors if torch is imported, else arrays."""
        return network_in(self._site.model(self.base or ""))

    def progress(self, share: float, problem: str = "") -> Ending:
        """Report how much is done, 0 to 1; return whether and how the training must end early.

        ``problem``: a problem that this node's operator should solve, though the training goes on.
        """
        told = json.dumps({"share": share, "problem": problem}).encode()
        answer = self._site.ask("POST", f"/v1/work/{self.number}/progress", told)
        ending: Ending = json.loads(answer)["ending"]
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
    ) -> None:
        """Hand in the result.

        Args:
            weights: a state dict of PyTorch or NumPy, or safetensors bytes.
            samples: how many training samples they were trained on.
            counts: how good the base is on this site's held-out rows.
            task, classes, metrics: only with a study's first model: the task's fingerprint, how many classes it has,
                and the names of its own metrics.
            epsilon: the epsilon that the study has spent so far, if you train with differential privacy.
            kept: how good the base is on further held-out rows, for this site's own status. It stays at this site.
        """
        if self.kind == "describe" and not self.order["columns"]:
            weights, counts, kept = {}, None, None  # only the samples matter
        for what, each in (("counts", counts), ("kept", kept)):
            if each is not None:
                content = each if isinstance(each, bytes) else each.encode()
                self._site.ask("PUT", f"/v1/work/{self.number}/{what}", content)
        if self.kind == "judge":
            weights = {}  # the study is over: only the counts matter
        first = {"task": task, "classes": classes, "metrics": metrics}
        told = urllib.parse.urlencode({"samples": samples, "epsilon": epsilon, **first}, doseq=True)
        self._site.ask("PUT", f"/v1/work/{self.number}/update?{told}", _encoded(weights))

    def judged(self, accuracy: float, loss: float) -> None:
        """Report how good the submitted weights are on held-out rows, for this site's own status."""
        told = json.dumps({"accuracy": accuracy, "loss": loss}).encode()
        self._site.ask("POST", f"/v1/work/{self.number}/judged", told)

    def fail(self, reason: str, why: FailureKind = "task") -> None:
        """Tell this node's operator in one sentence why this work failed. The node asks for the work again later."""
        self._site.fail(reason, self.number, why)


def network_in(content: bytes) -> dict[str, Any]:
    """Return a model's tensors by name, without a strategy's: PyTorch tensors if torch is imported, else arrays."""
    library = _safetensors_torch() if "torch" in sys.modules else safetensors.numpy
    return {name: tensor for name, tensor in library.load(content).items() if not name.startswith(STRATEGY_PREFIX)}


def _encoded(weights: Mapping[str, Any] | bytes) -> bytes:
    if isinstance(weights, bytes):
        return weights
    return bytes(safetensors.numpy.save({name: float32_of(name, value) for name, value in weights.items()}))


def _safetensors_torch() -> Any:
    import safetensors.torch  # noqa: PLC0415 - imports torch, which not all trainers use

    return safetensors.torch
