"""The loop ``for work in site.work()``, which outlasts pauses, missed deadlines, other studies and node restarts."""

import contextlib
import dataclasses
import json
import logging
import threading
import time
from collections.abc import Iterator, Mapping
from typing import Any

from appliance.common.errors import NodeGoneError, OperatorError
from appliance.common.zero_copy import hash_buffer
from appliance.protocol.model_metadata import FINAL_EVALUATION, INITIAL_MODEL, STATISTICS_ROUND, TRAINING_ROUND
from appliance.protocol.settings import FLOWER_TASK
from appliance.site.connection import RETRY_S, Connection, Ending, ProblemKind, Requester, RoundOverError
from appliance.site.devices import DeviceWatch
from appliance.site.mapped_file import Content
from appliance.site.order_source import OrderSource
from appliance.site.payloads import EncodedWeights
from appliance.site.program_model import ProgramModel
from appliance.site.step_listeners import listening_to_steps
from appliance.site.work import Result, Work, send_result
from appliance.system.steps import StepReporter

HEARTBEAT_S = 5.0
"""The interval at which the node hears from a program that is busy."""
MIN_HEARTBEAT_S = 0.5
INITIAL_EVALUATION_TIMEOUT_S = 240.0
"""How long a new study waits for the names of its metrics, unless its ``rounds.max_training_s`` allows more."""

_INTERRUPTIONS = (NodeGoneError, RoundOverError)
_SCHEDULING_FIELDS = ("number", "round")

log = logging.getLogger(__name__)


def _heartbeat_interval_s(deadline_s: float) -> float:
    """Return the interval for a study. The node must hear of a program's steps well within a short deadline."""
    return min(HEARTBEAT_S, max(deadline_s / 10, MIN_HEARTBEAT_S))


class WorkIterator:
    """The result of ``Site.work``. ``for`` runs a ``WorkLoop``; ``next`` returns a work that raises every error."""

    def __init__(self, orders: OrderSource, model: ProgramModel) -> None:
        self._orders = orders
        self._model = model

    def __iter__(self) -> Iterator[Work]:
        return WorkLoop(self._orders, self._model).run()

    def close(self) -> None:
        """Do nothing. It exists for programs that treat this object as a generator."""

    def __next__(self) -> Work:
        node = self._orders.node
        model = self._model
        while order := self._orders.wait():
            work = Work(node, order, model)
            try:
                if work.kind == INITIAL_MODEL and model.has_initial_weights:
                    send_result(node, work.number, Result(weights=self._initial_model(work)))
                    continue

                if work.kind != INITIAL_MODEL and model.has_declared_tensors:
                    self._check_base(work)
            except _INTERRUPTIONS:
                raise
            except OperatorError as error:
                work.fail(error)
                raise
            return work
        raise StopIteration

    def _initial_model(self, work: Work) -> Content:
        base = self._orders.node.download(work.base) if work.base else b""
        return self._model.initial_model(base)

    def _check_base(self, work: Work) -> None:
        """Verify that the work's base model, if it has one, belongs to this program, and log any warnings."""
        if not work.base:
            return

        base = self._orders.node.download(work.base)
        # Unlike the loop, ``next`` returns the work of studies with other tensors.
        warnings = self._model.check(base, work.study, compares_shapes=False)
        for warning in warnings:
            log.warning("study %s: %s", work.study["name"], warning)


class WorkLoop:
    """Yields the node's work, and handles its interruptions.

    Attributes:
        unsent: the work order and the finished result that the node did not take; None if there is no such result.
        latest_metrics: the encoded metrics of the latest result; empty if that result had no metrics, and None before
            the first result.
    """

    def __init__(self, orders: OrderSource, model: ProgramModel) -> None:
        self.node = orders.node
        self.model = model
        self.is_running = True
        self.unsent: tuple[Mapping[str, Any], Result] | None = None
        self.latest_metrics: bytes | None = None
        self._orders = orders
        self._warnings: set[str] = set()

    def run(self) -> Iterator[Work]:
        try:
            while order := self._orders.wait():
                try:
                    work = self._prepare(order)
                except _INTERRUPTIONS:
                    time.sleep(RETRY_S)
                    continue

                if isinstance(work, _InitialEvaluation):
                    yield from self._evaluate_initial_model(work)
                elif work is not None:
                    with self._heartbeats(work):
                        yield work
        finally:
            self.is_running = False

    def warn_once(self, study: str, text: str) -> None:
        message = f"study {study}: {text}"
        if message not in self._warnings:
            self._warnings.add(message)
            log.warning("%s", message)

    def send_initial_model(self, node: Requester, number: int, weights: Content, metrics: bytes) -> None:
        query = {"restartable": 1} if self._orders.is_restartable else {}
        send_result(node, number, Result(weights=weights, query=query, metrics=metrics))

    def _prepare(self, order: dict[str, Any]) -> "_LoopWork | None":
        """Return the work for the program, with its base model downloaded; None if the order is already handled."""
        is_resubmitted = self._resubmit(order)
        if is_resubmitted:
            return None

        base = self._fetch_base(self.node, order)
        if base is None:
            return None

        if order["kind"] == INITIAL_MODEL and self.model.has_initial_weights:
            return _InitialEvaluation(self, order, base)
        return _LoopWork(self, order, base)

    def _resubmit(self, order: Mapping[str, Any]) -> bool:
        """Submit the unsent result if the node requests the same work again. Return whether it did."""
        if self.unsent is None or order["kind"] == INITIAL_MODEL:
            return False

        earlier, result = self.unsent
        compared_keys = [key for key in order if key not in _SCHEDULING_FIELDS]
        is_same = all(order[key] == earlier.get(key) for key in compared_keys)
        if is_same:
            send_result(self.node, order["number"], result)
            log.info("%s: submitted the result that was kept", _format_order(order))

        self.unsent = None
        return is_same

    def _fetch_base(self, node: Connection, order: Mapping[str, Any]) -> Content | None:
        """Return the base model, or the initial model to submit; empty if there is neither.

        Fail the work and return None if the model is unusable.
        """
        name = order["study"]["name"]
        base: Content | None = None
        try:
            base = b"" if order["base"] is None else node.download(order["base"])
            if order["kind"] == INITIAL_MODEL:
                if not self.model.has_initial_weights:
                    return base
                if base and "amends" in order["study"]:  # a dry run builds its own model
                    self.model.check_amendment(base)
                return self.model.initial_model(base)

            warnings = self.model.check(base, order["study"])
            for warning in warnings:
                self.warn_once(name, warning)
        except NodeGoneError:
            raise
        except OperatorError as error:
            problem = str(error)
            if base is None:  # the download has failed, as it does if the study was just deleted
                problem = f"the base model is unavailable: {problem}"
            self.warn_once(name, f"skipping its work: {problem}")
            Work(node, order).fail(problem)
            return None
        return base

    def _evaluate_initial_model(self, work: "_InitialEvaluation") -> Iterator[Work]:
        """Let the program evaluate the initial model, and submit the model if the program has not submitted it."""
        self.node.local_models = {work.base or "": work.initial}
        try:
            with self._heartbeats(work):
                yield work
                if work.needs_metrics and not work.is_submitted:
                    work = work.as_judge_work()
                    yield work
        except GeneratorExit:
            # A generator can't see the exception that ends its loop. The trainer can, and only the first report counts.
            if not self._orders.is_bundled:
                work.fail("the training program ended while it evaluated the initial model; see its output")
            raise
        finally:
            self.node.local_models = {}

        if not work.is_submitted:
            with contextlib.suppress(*_INTERRUPTIONS):
                self.send_initial_model(self.node, work.number, work.initial, self.latest_metrics or b"")

    @contextlib.contextmanager
    def _heartbeats(self, work: "_LoopWork") -> Iterator[None]:
        done = threading.Event()
        thread = threading.Thread(target=self._send_heartbeats, args=(work, done), name="p2pfl-heartbeat", daemon=True)
        thread.start()
        try:
            with listening_to_steps(work.on_step):
                yield
        finally:
            done.set()

    def _send_heartbeats(self, work: "_LoopWork", done: threading.Event) -> None:
        """Tell the node that the program is alive. While the program is busy, submit new studies' initial models."""
        timeout_s = INITIAL_EVALUATION_TIMEOUT_S
        if isinstance(work, _InitialEvaluation):
            # The other half is for loading the data.
            timeout_s = max(timeout_s, work.study["rounds"].get("max_training_s", 0.0) / 2)
        deadline = time.monotonic() + timeout_s
        interval_s = _heartbeat_interval_s(work.study["rounds"]["deadline_s"])
        with contextlib.closing(self.node.copy()) as node:
            while not done.wait(interval_s):
                work.steps.report(node)
                with contextlib.suppress(OperatorError):  # the program's own next request meets the same error
                    share, problem, kind = work.latest_progress
                    ending = Work(node, work.order).progress(share, problem, kind=kind)

                    if self._may_serve_new_study(work, ending, is_overdue=time.monotonic() > deadline):
                        self._serve_new_study(node, done)

    def _may_serve_new_study(self, work: "_LoopWork", ending: Ending, *, is_overdue: bool) -> bool:
        """Return whether to submit an initial model that the program has not evaluated."""
        if not self.model.has_initial_weights:
            return False

        is_evaluating = isinstance(work, _InitialEvaluation) and not ending
        if is_evaluating:
            return is_overdue
        if self._orders.is_bundled:  # the trainer's auxiliary process serves other studies
            return False
        return is_overdue or self.latest_metrics is not None

    def _serve_new_study(self, node: Connection, done: threading.Event) -> None:
        """Poll once, and submit an initial model if the node requests it while the program is still busy."""
        order = self._orders.poll(node, timeout_s=0.0, is_busy=True)
        if not order or done.is_set():
            return

        is_rejected = self._orders.reject_if_unsupported(node, order)
        if not is_rejected:
            self._submit_initial_model(node, order)

    def _submit_initial_model(self, node: Connection, order: Mapping[str, Any]) -> None:
        base = self._fetch_base(node, order)
        if base is None:
            return

        self.send_initial_model(node, order["number"], base, self.latest_metrics or b"")
        if self.latest_metrics is None:
            self.warn_once(order["study"]["name"], "it has no custom metrics: this program was too busy to name them")


class _LoopWork(Work):
    """Work whose interruptions the loop handles. Once the loop has ended, the interruptions are raised.

    Attributes:
        latest_progress: the fraction done, the problem and its kind, as last reported. Heartbeats repeat them.
    """

    def __init__(self, loop: WorkLoop, order: Mapping[str, Any], base: Content) -> None:
        super().__init__(loop.node, order, loop.model)
        self._loop = loop
        self._base = base
        self._was_told_to_end = False
        self.latest_progress: tuple[float, str, ProblemKind] = 0.0, "", "other"
        self.steps = StepReporter(self.number)
        self._devices = DeviceWatch()

    def _follow_model(self, model: Any) -> None:
        with self._failing_on_error():
            self._devices.follow(model)

    def on_step(self, optimizer: Any) -> None:
        """Check and report the device at an optimizer's first step. Raises OperatorError."""
        if self.kind != TRAINING_ROUND:
            return
        with self._failing_on_error():
            has_news = self._devices.on_step(optimizer)
        if has_news:
            self._report_device()

    @contextlib.contextmanager
    def _failing_on_error(self) -> Iterator[None]:
        """Give the node the error with its remedy, even if the program catches it."""
        try:
            yield
        except OperatorError as error:
            with contextlib.suppress(*_INTERRUPTIONS):
                self.fail(error)
            raise

    def _report_device(self) -> None:
        """Use another connection, because any thread may take a step."""
        if self.study["task"]["name"] == FLOWER_TASK:  # another process trains
            return
        body = json.dumps({"name": self._devices.describe()}).encode()
        with contextlib.closing(self._loop.node.copy()) as node, contextlib.suppress(OperatorError):
            node.ask("PUT", f"/v1/work/{self.number}/device", body)

    def progress(self, share: float, problem: str = "", *, kind: ProblemKind = "other") -> Ending:
        ending = super().progress(share, problem, kind=kind)
        self.latest_progress = float(share), problem, kind
        if ending:
            self._was_told_to_end = True
        return ending

    def _post(self, route: str, body: bytes) -> bytes:
        try:
            return super()._post(route, body)
        except NodeGoneError:
            if not self._loop.is_running:
                raise
            return json.dumps({"ending": ""}).encode()  # the program keeps training while the node is down

    def _send(self, result: Result) -> bool:
        # A statistics round needs no metrics, so a result without them must not erase the earlier metrics.
        if result.metrics or self.kind != STATISTICS_ROUND:
            self._loop.latest_metrics = result.metrics

        if self.kind == TRAINING_ROUND:
            with self._failing_on_error():
                self._devices.require_gpu()
        self._report_device()
        self.steps.report(self._site)  # the next round's estimate needs the full count
        try:
            return super()._send(result)
        except _INTERRUPTIONS as error:
            if not self._loop.is_running:
                raise

            if isinstance(error, NodeGoneError):
                cause = "the node does not respond"
            else:
                cause = "the work has ended"

            # A program that was told to end may have submitted half-trained weights.
            may_keep = not self._was_told_to_end and self.kind != INITIAL_MODEL
            if may_keep and self._keep(result):
                text = "%s: %s, so the result is dropped, unless the node requests the same work again"
            else:
                text = "%s: %s, so the result is dropped"
            log.warning(text, _format_order(self.order), cause)
            return False

    def _keep(self, result: Result) -> bool:
        """Keep a result for a repeated order, and return whether the disk had room for it."""
        if isinstance(result.weights, EncodedWeights):  # the program will change its tensors
            try:
                result = dataclasses.replace(result, weights=result.weights.copy())
            except OperatorError as error:
                self._warn(f"a repeated round must be trained again: {error}")
                return False
        self._loop.unsent = self.order, result
        return True

    def _warn(self, text: str) -> None:
        self._loop.warn_once(self.study["name"], text)


class _InitialEvaluation(_LoopWork):
    """Presents a study's initial model to the program. The metrics that the program submits become the study's.

    Its kind is ``describe``, because a program may take ``judge`` for the end of the study.

    Attributes:
        needs_metrics: whether the study can't start without custom metrics, so that ``judge`` must follow if the
            program reports none for ``describe``.
    """

    _defines_metrics = True

    def __init__(
        self, loop: WorkLoop, order: Mapping[str, Any], initial: Content, kind: str = STATISTICS_ROUND
    ) -> None:
        digest = hash_buffer(initial)
        super().__init__(loop, {**order, "kind": kind, "base": digest}, initial)
        self.initial = initial
        self.is_submitted = False
        self.needs_metrics = kind == STATISTICS_ROUND and self.study["rounds"]["watch"] not in ("accuracy", "loss")

    def as_judge_work(self) -> "_InitialEvaluation":
        return _InitialEvaluation(self._loop, self.order, self.initial, kind=FINAL_EVALUATION)

    def _send(self, result: Result) -> bool:
        if self.needs_metrics and not result.metrics:
            return True  # the loop asks for the metrics again, with ``judge``

        metrics = result.metrics or self._loop.latest_metrics or b""
        try:
            self._loop.send_initial_model(self._site, self.number, self.initial, metrics)
        except _INTERRUPTIONS as error:
            log.warning("study %s: the node did not take the initial model: %s", self.study["name"], error)
            return False
        except OperatorError as error:
            self.fail(error)  # ``study start`` prints this reason
            raise

        self._loop.latest_metrics = metrics
        self.is_submitted = True
        return True


def _format_order(order: Mapping[str, Any]) -> str:
    """Return the study and the round of a work order, for the log."""
    text = f"study {order['study']['name']}"
    if study_round := order["study_round"]:
        text += f", round {study_round}"
    return text
