"""Runs local-only training in the background while the node has no work for the trainer."""

import contextlib
import functools
import logging
import threading
import time
from collections.abc import Callable, Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path

import msgspec

from appliance.common.clock import system_clock
from appliance.common.errors import ApplianceError, NodeGoneError, OperatorError
from appliance.common.ids import Digest, StudyName, digest_of
from appliance.common.model_metadata import Gain
from appliance.common.study import Study
from appliance.site.client import Site
from appliance.site.work import IdlePolicy
from appliance.trainer.approvals import Approvals
from appliance.trainer.personalization.comparison import Interrupted
from appliance.trainer.personalization.local_model import LocalModel
from appliance.trainer.personalization.store import LocalModelRecord, LocalModelStore

LOOK_EVERY_S, LOOK_AGAIN_S = 60.0, 2.0
"""The retry interval applies while the node does not yet know the list of studies."""
ALLOWED_FOR_S = 2.0
"""Local-only training stops within this time after the study's approval is revoked."""
LETS_GO_WITHIN_S = 20.0
"""A mini-batch that takes longer than this must not delay a round."""
LOOKED_AT_S = 0.02
ALONE, RESTS = 0.8, 5.0
"""A thread that gets less than this fraction of a core is competing with others, and sleeps for this multiple of the
CPU time that it used."""
DELETED_AFTER_S = 60.0
"""Long enough for a node that has lost its disk to recover the list of studies."""

log = logging.getLogger(__name__)


class BackgroundTrainer:
    """A thread that trains the local model in otherwise idle CPU time."""

    def __init__(
        self,
        approvals: Approvals,
        read: Callable[[Study], object],
        socket: Path,
        folder: Path,
        leave: Callable[[], object],
    ) -> None:
        """
        Args:
            load_study: loads a study's data and calls ``on_study_loaded``.
            socket: the node's site API socket.
            directory: the trainer's state directory.
            exit_process: exits this process, which is needed to switch studies: a process loads only one study's data.
        """
        self._study: Study | None = None
        self._own: LocalModel | None = None
        self._approvals = approvals
        self._read = read
        self._socket = socket
        self._folder = LocalModelStore(folder)
        self._leave = leave
        self._thread = ThreadPoolExecutor(1, "local-model")
        self._needed = threading.Event()
        self._under_way: Future[None] | None = None
        self._missing: dict[StudyName, float] = {}

    def has_read(self, study: Study, own: LocalModel | None) -> None:
        """Record the study whose data this process has loaded. It never loads a second one."""
        self._study, self._own = study, own

    def begin(self) -> None:
        """Start background training. Call this when the node has no work."""
        self._needed = threading.Event()
        self._under_way = self._thread.submit(self._run, self._needed)

    def end(self) -> bool:
        """Stop background training for the node's work; return whether the thread released the network in time."""
        self._needed.set()
        try:
            if self._under_way is not None:
                self._under_way.result(LETS_GO_WITHIN_S)
        except TimeoutError:
            return False
        return True

    def leave(self) -> None:
        """Record a deliberate process exit, so that it does not count as a crash of local-only training."""
        with contextlib.suppress(ApplianceError):
            if self._study is not None:
                self._folder.ends(self._study.name)

    def _run(self, needed: threading.Event) -> None:
        with Site(self._socket) as site:
            while not needed.is_set():
                has_looked = False
                try:
                    has_looked = self._look(site, needed)
                except (ApplianceError, Interrupted) as error:  # for example, the node is unreachable
                    log.debug("local-only training is postponed: %s", error)
                except Exception:
                    log.exception("local-only training failed unexpectedly")
                    return
                needed.wait(LOOK_EVERY_S if has_looked else LOOK_AGAIN_S)

    def _look(self, site: Site, needed: threading.Event) -> bool:
        """Run any pending work; return whether the node knew the list of studies."""
        spare = msgspec.convert(site.spare_time(), IdlePolicy)
        if spare.studies is None:
            return False
        self._forget_others(spare.studies)
        if not spare.may_train:
            return True
        # Don't switch studies while one is running: its next round needs this process, which serves only one study.
        left = self._left_over(spare.studies) if spare.is_idle else None
        if self._study is None and left is not None:
            self._take_up(left)
        if self._study is not None and self._own is not None and self._is_approved(self._study):
            self._own.work(
                _Pause(needed, functools.partial(self._may_go_on, site, self._study)),
                *_with_node(site, self._study.name),
            )
        has_read_another = left is not None and self._study not in (None, left.study)
        if has_read_another and not needed.is_set():
            self._leave()
        return True

    def _is_approved(self, study: Study) -> bool:
        try:
            self._approvals.require(study)
        except OperatorError:
            return False
        return True

    def _may_go_on(self, site: Site, study: Study) -> bool:
        try:
            return self._is_approved(study) and msgspec.convert(site.spare_time(), IdlePolicy).may_train
        except OperatorError:
            return False

    def _left_over(self, studies: Mapping[StudyName, Digest]) -> LocalModelRecord | None:
        """Return the record of another approved study that still has global models to compare."""
        for name, own in self._folder.studies().items():
            is_other = studies.get(name) == own.study.digest and own.study != self._study
            if own.waiting and is_other and self._is_approved(own.study):
                return own
        return None

    def _take_up(self, left: LocalModelRecord) -> None:
        try:
            self._read(left.study)
        except OperatorError as error:
            log.info("study %s: local-only training can't continue: %s", left.study.name, error)
            self._folder.put(msgspec.structs.replace(left, waiting=()))

    def _forget_others(self, studies: Mapping[StudyName, Digest]) -> None:
        """Delete the local models of deleted studies, after a grace period."""
        now = system_clock()
        gone = {name for name, own in self._folder.studies().items() if studies.get(name) != own.study.digest}
        self._missing = {name: self._missing.get(name, now) for name in gone}
        for name, since in self._missing.items():
            if now >= since + DELETED_AFTER_S:
                self._folder.remove(name)
                log.info("the study %s was deleted; removed its local model", name)


class _Pause(threading.Event):
    """An event that is set when the node needs this process, or when local-only training is not allowed.

    ``is_set`` also throttles the thread under CPU contention. The lowest scheduling priority would be simpler, but a
    round could then end up waiting for a starved mini-batch.
    """

    def __init__(self, needed: threading.Event, may_go_on: Callable[[], bool]) -> None:
        super().__init__()
        self._needed = needed
        self._may_go_on = may_go_on
        self._ask_at = system_clock() + ALLOWED_FOR_S
        self._asking = threading.Lock()
        self._thread = threading.get_ident()
        self._since = system_clock(), time.thread_time()

    def is_set(self) -> bool:
        """Return whether to stop. Any evaluation thread may call this; only one at a time queries the node."""
        if self._needed.is_set():
            return True
        if threading.get_ident() == self._thread:
            self._give_way()
        if system_clock() >= self._ask_at and self._asking.acquire(blocking=False):
            try:
                if not super().is_set() and not self._may_go_on():
                    self.set()
                self._ask_at = system_clock() + ALLOWED_FOR_S
            finally:
                self._asking.release()
        return super().is_set()

    def _give_way(self) -> None:
        """Sleep if this thread has had to wait for the CPU since the last call."""
        now, used = system_clock(), time.thread_time()
        passed, computed = now - self._since[0], used - self._since[1]
        if passed < LOOKED_AT_S:
            return
        if computed < ALONE * passed:
            self._needed.wait(RESTS * computed)
        self._since = system_clock(), time.thread_time()


def _with_node(site: Site, study: StudyName) -> tuple[Callable[[Digest], bytes | None], Callable[[Gain], None]]:
    """Return two callbacks: one fetches a global model from the node, the other reports its gain at this site."""

    def fetch(digest: Digest) -> bytes | None:
        try:
            content = site.model(digest)
        except NodeGoneError:
            raise Interrupted from None
        except OperatorError:
            return None  # the node has deleted it
        return content if digest_of(content) == digest else None

    def tell(gain: Gain) -> None:
        try:
            site.gained(study, msgspec.json.encode(gain))
        except OperatorError:
            raise Interrupted from None

    return fetch, tell
