"""The task process, which is the only process that runs task code and reads this site's data."""

import functools
import logging
import mmap
import os
import signal
import struct
from collections.abc import Callable
from pathlib import Path
from types import FrameType
from typing import NoReturn

import msgspec

from appliance.common.errors import ApplianceError, NodeGoneError, PrivacyError, RemoteError
from appliance.common.ids import Digest, digest_of
from appliance.common.study import Study
from appliance.site.client import Ending, RoundOverError, Site, Work
from appliance.site.work import WorkOrder
from appliance.trainer.approvals import Approvals
from appliance.trainer.cpu_priority import compute_in_background
from appliance.trainer.import_errors import import_problem
from appliance.trainer.personalization.background import BackgroundTrainer
from appliance.trainer.session import Session

_STATE = struct.Struct("=Qqi")
_REASON_BYTES = 4000


class SharedStatus:
    """Shared memory that the task process writes and its parent reads, even after the process has crashed."""

    def __init__(self) -> None:
        self._memory = mmap.mmap(-1, _STATE.size + _REASON_BYTES)
        self.clear()

    def clear(self) -> None:
        """Reset everything, for a new process."""
        self._write(0, -1, 0)

    @property
    def beats(self) -> int:
        """A counter that keeps increasing unless the task hangs."""
        return self._read()[0]

    def beat(self) -> None:
        """Signal liveness to the parent."""
        beats, number, length = self._read()
        self._write(beats + 1, number, length)

    @property
    def present(self) -> int | None:
        """The number of the work order in progress, or None if idle."""
        number = self._read()[1]
        return None if number < 0 else number

    @present.setter
    def present(self, number: int | None) -> None:
        beats, _, length = self._read()
        self._write(beats + 1, -1 if number is None else number, length)

    @property
    def reason(self) -> str:
        """The exit reason that the process recorded, or empty."""
        length = self._read()[2]
        return self._memory[_STATE.size : _STATE.size + length].decode(errors="ignore")

    @reason.setter
    def reason(self, text: str) -> None:
        words = text.encode(errors="replace")[:_REASON_BYTES]
        self._memory[_STATE.size : _STATE.size + len(words)] = words
        beats, number, _ = self._read()
        self._write(beats, number, len(words))

    def _read(self) -> tuple[int, int, int]:
        return _STATE.unpack_from(self._memory)

    def _write(self, beats: int, number: int, length: int) -> None:
        _STATE.pack_into(self._memory, 0, beats, number, length)


_FIRST_FOR_THE_KERNEL = "1000"
"""Makes the task process the OOM killer's first choice (proc(5), oom_score_adj)."""

log = logging.getLogger(__name__)


def serve(
    approvals: Approvals, make: Callable[[Study], Session], socket: Path, folder: Path, slate: SharedStatus
) -> NoReturn:
    """Execute the node's work orders until SIGTERM or an order for another study, then exit the process.

    ``create_session`` loads a study's data on first use. ``directory`` is the trainer's state directory.

    Unhandled errors exit the process, since plug-in code may have left it in any state. ``status`` records the reason.
    """
    try:
        _prepare()
        _Learner(approvals, make, socket, folder, slate).work()
    except ApplianceError as error:
        slate.reason = str(error)
    except ImportError as error:
        log.debug("an import failed", exc_info=error)
        slate.reason = import_problem(error)
    except SystemExit as error:
        slate.reason = f"the task exited its process (sys.exit, {error.code})"
    except BaseException as error:  # a plug-in may raise anything, and it must not unwind into the parent's code
        log.exception("the task failed")
        slate.reason = f"{type(error).__name__}: {error}"
    finally:
        logging.shutdown()
        os._exit(1)


def _prepare() -> None:
    signal.set_wakeup_fd(-1)  # inherited from the parent
    for number in (signal.SIGTERM, signal.SIGINT, signal.SIGCHLD):
        signal.signal(number, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_SETMASK, ())
    compute_in_background(0)  # the lower priority is inherited from the parent
    Path("/proc/self/oom_score_adj").write_text(_FIRST_FOR_THE_KERNEL)


class _Learner:
    def __init__(
        self, approvals: Approvals, make: Callable[[Study], Session], socket: Path, folder: Path, slate: SharedStatus
    ) -> None:
        self._approvals = approvals
        self._make = make
        self._session: Session | None = None
        self._study: Study | None = None
        self._site = Site(socket)
        self._meanwhile = BackgroundTrainer(approvals, self._open, socket, folder, self._leave)
        self._slate = slate
        self._pid = os.getpid()
        self._is_to_end = False
        signal.signal(signal.SIGTERM, self._terminate)

    def _terminate(self, _: int, __: FrameType | None) -> None:
        """Handle SIGTERM: exit immediately if idle, otherwise after a checkpoint."""
        if self._slate.present is None:
            self._leave()
        self._is_to_end = True

    def _leave(self) -> None:
        """Exit cleanly between work orders. Unless it is shutting down, the parent starts a new process."""
        self._meanwhile.leave()
        os._exit(0)

    def work(self) -> None:
        """Execute the node's work orders, and run local-only training in between."""
        self._meanwhile.begin()
        for work in self._site.work():
            if not self._meanwhile.end():
                log.warning("local-only training did not stop in time; restarting the task process")
                os._exit(0)
            # Only after the thread has stopped: it may have loaded another study's data, and msgspec crashes if two
            # threads use a type for the first time concurrently.
            order = msgspec.convert(work.order, WorkOrder)
            if self._study is not None and self._study != order.study:
                self._leave()  # one process per study: the next process receives this order again
            self._slate.present = work.number
            try:
                self._do(work, order)
            except PrivacyError as error:
                work.fail(str(error), "privacy")
            except RoundOverError:
                log.debug("round %d is over", work.round)
            except NodeGoneError as error:
                log.info("%s; training resumes when it is back", error)
            self._slate.present = None  # from here on, SIGTERM exits immediately
            if self._is_to_end or os.getpid() != self._pid:  # or this is a child that the task forked
                os._exit(0)
            self._meanwhile.begin()

    def _open(self, study: Study) -> Session:
        """Return the study's session, loading its data on first use."""
        if self._session is None:
            self._study = study
            self._session = self._make(study)
            self._meanwhile.has_read(study, self._session.own)
        return self._session

    def _do(self, work: Work, order: WorkOrder) -> None:
        self._approvals.require(order.study)
        session = self._open(order.study)
        trainer = session.trainer
        done = session.do(
            order, functools.partial(self._base, order.base or ""), functools.partial(self._tell, work, order.study)
        )
        if done is None:
            return
        work.submit(
            done.weights,
            samples=done.samples,
            counts=done.counts or None,
            kept=done.kept or None,
            task=trainer.fingerprint,
            classes=trainer.classes,
            metrics=trainer.metrics,
            epsilon=trainer.epsilon,
        )
        if session.own is not None and order.kind in ("train", "judge") and order.base is not None:
            session.own.saw(order.base)
        if order.kind == "train":
            rows = (order.study.name, order.round, done.samples, order.study.task.data)
            log.info("study %s, round %d: trained on %d rows of %s", *rows, extra={"round": order.round})
            # After submitting, so that the round is not delayed: this evaluation is only for the site's status.
            quality = trainer.evaluate(done.weights, self._slate.beat)
            work.judged(quality.accuracy, quality.loss)

    def _base(self, digest: Digest) -> bytes:
        content = self._site.model(digest)
        if digest_of(content) != digest:
            raise RemoteError("the base model is damaged on this node's disk")
        return content

    def _tell(self, work: Work, study: Study, share: float, problem: str) -> Ending:
        self._slate.beat()
        self._approvals.require(study)  # the operator may revoke the approval at any time
        if self._is_to_end:
            return "pause"
        try:
            return work.progress(share, problem)
        except NodeGoneError:
            return "pause"
