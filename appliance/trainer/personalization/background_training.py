"""Runs local-only training in the background while the node has no work for the trainer."""

import contextlib
import functools
import logging
import threading
import time
from collections.abc import Callable, Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

import msgspec

from appliance.common.clock import system_clock
from appliance.common.errors import ApplianceError, NodeGoneError, OperatorError
from appliance.common.ids import Digest, StudyName, compute_digest
from appliance.protocol.model_metadata import Gain
from appliance.protocol.study import Study
from appliance.site.client import Site
from appliance.site.work_orders import IdlePolicy
from appliance.trainer.personalization.local_model import LocalModel
from appliance.trainer.personalization.store import LocalModelRecord, LocalModelStore
from appliance.trainer.personalization.study_loss import Interrupted
from appliance.trainer.process.trainer_approvals import TrainerApprovals
from appliance.trainer.process.unfinished_work import CheckpointPruner
from appliance.trainer.training.local_layer_store import LocalLayerPruner

POLL_INTERVAL_S = 60.0
"""The usual interval between checks for pending work."""
RETRY_INTERVAL_S = 2.0
"""The interval after a failed check, while the node does not yet know the list of studies, and while a large model
waits for the cluster to become idle."""
PERMISSION_CHECK_INTERVAL_S = 2.0
"""Local-only training stops within this time after the study's approval is revoked."""
STOP_TIMEOUT_S = 20.0
"""Maximum wait for the background thread to stop. After that the task process restarts, so the round is not delayed."""
CPU_SAMPLE_INTERVAL_S = 0.02
MIN_CPU_FRACTION = 0.8
"""If the background thread gets less than this fraction of a core, other work needs the CPU."""
THROTTLE_FACTOR = 5.0
"""While other work needs the CPU, the thread sleeps for this multiple of the CPU time that it used."""
DELETION_GRACE_S = 60.0
"""Time for which a study must be absent from the node's list before its local model is deleted. It is long enough for a
node that has lost its disk to recover the list."""

log = logging.getLogger(__name__)


@dataclass(eq=False)
class BackgroundTrainer:
    """A thread that trains the local model in otherwise idle CPU time.

    Attributes:
        load_study: loads a study's data and calls ``on_study_loaded``.
        socket: the node's site API socket.
        directory: the trainer's state directory.
        exit_process: exits this process, which is needed to switch studies: a process loads only one study's data.
        enabled: ``trainer.personalization``. If false, the thread only removes the files of studies that have ended.
        has_data_changed: returns whether the loaded data is outdated.
    """

    approvals: TrainerApprovals
    load_study: Callable[[Study], object]
    socket: Path
    directory: Path
    exit_process: Callable[[], object]
    enabled: bool = True
    has_data_changed: Callable[[], bool] = lambda: False

    def __post_init__(self) -> None:
        self._study: Study | None = None
        self._local_model: LocalModel | None = None
        self._store = LocalModelStore(self.directory)
        self._layer_pruner = LocalLayerPruner(self.directory)
        self._checkpoint_pruner = CheckpointPruner(self.directory, DELETION_GRACE_S)
        self._executor = ThreadPoolExecutor(max_workers=1, thread_name_prefix="local-model")
        self._preempted = threading.Event()
        self._future: Future[None] | None = None
        self._missing_since: dict[StudyName, float] = {}

    def on_study_loaded(self, study: Study, local_model: LocalModel | None) -> None:
        """Record the study whose data this process has loaded. A process never loads a second study."""
        self._study = study
        self._local_model = local_model

    def start(self) -> None:
        """Start background training. Call this when the node has no work."""
        self._preempted = threading.Event()
        self._future = self._executor.submit(self._run, self._preempted)

    def stop(self) -> bool:
        """Stop background training so that a work order can run; return whether the thread stopped in time."""
        self._preempted.set()
        try:
            if self._future is not None:
                self._future.result(STOP_TIMEOUT_S)
        except TimeoutError:
            if self._needs_idle_cluster:  # one mini-batch or checkpoint may take this long, so it is not a hang
                self.mark_clean_exit()
            return False
        return True

    def end_thread(self) -> None:
        """End the thread, which must have stopped. The next ``start`` creates another."""
        self._executor.shutdown()
        self._executor = ThreadPoolExecutor(max_workers=1, thread_name_prefix="local-model")

    def mark_clean_exit(self) -> None:
        """Record a deliberate process exit, so that it does not count as a crash of local-only training."""
        with contextlib.suppress(ApplianceError):
            if self._study is not None:
                self._store.end_attempt(self._study.name)

    @property
    def _needs_idle_cluster(self) -> bool:
        return self._local_model is not None and self._local_model.needs_idle_cluster

    def _run(self, preempted: threading.Event) -> None:
        with Site(self.socket) as site:
            while not preempted.is_set():
                can_wait_long = False
                try:
                    can_wait_long = self._poll(site, preempted)
                except (ApplianceError, Interrupted) as error:  # for example, the node is unreachable
                    log.debug("local-only training is postponed: %s", error)
                except Exception:
                    log.exception("local-only training failed unexpectedly")
                    return

                interval_s = POLL_INTERVAL_S if can_wait_long else RETRY_INTERVAL_S
                preempted.wait(interval_s)

    def _poll(self, site: Site, preempted: threading.Event) -> bool:
        """Run any pending work; return False if the next check should come soon."""
        policy = msgspec.convert(site.spare_time(), IdlePolicy)
        if policy.studies is None:
            return False

        self._prune_deleted_studies(policy.first_digests)
        self._layer_pruner.prune(policy.first_digests.values(), system_clock())
        self._checkpoint_pruner.prune(site, policy, system_clock())

        if not self.enabled or not policy.may_train:
            return True
        if self._needs_idle_cluster and not policy.is_idle:
            return False

        # Don't switch studies while one is running: its next round needs this process, which serves only one study.
        unfinished = self._find_unfinished(policy.studies) if policy.is_idle else None
        if self._study is None and unfinished is not None:
            self._resume_study(unfinished)

        needs_data = self._local_model is not None and self._local_model.has_pending_work
        if needs_data and self.has_data_changed():
            if policy.is_idle and not preempted.is_set():  # otherwise the next work order loads the data again
                self.exit_process()
            return True
        self._run_local_model(site, preempted)

        if unfinished is None or self._study is None:
            return True
        must_switch_study = self._study != unfinished.study
        if must_switch_study and not preempted.is_set():
            self.exit_process()
        return True

    def _run_local_model(self, site: Site, preempted: threading.Event) -> None:
        """Train and compare the local model, if this process has loaded an approved study that has one."""
        if self._study is None or self._local_model is None:
            return
        if not self._is_approved(self._study):
            return

        may_continue = functools.partial(self._may_continue, site, self._study)
        stop = _StopSignal(preempted, may_continue)
        fetch, report = _node_callbacks(site, self._study.name)
        self._local_model.run(stop, fetch, report)

    def _is_approved(self, study: Study) -> bool:
        try:
            self.approvals.require(study)
        except OperatorError:
            return False
        return True

    def _may_continue(self, site: Site, study: Study) -> bool:
        try:
            policy = msgspec.convert(site.spare_time(), IdlePolicy)
        except OperatorError:
            return False

        if not self._is_approved(study) or not policy.may_train:
            return False
        return policy.is_idle or not self._needs_idle_cluster

    def _find_unfinished(self, studies: Mapping[StudyName, Digest]) -> LocalModelRecord | None:
        """Return the record of another approved study that still has global models to compare."""
        for name, record in self._store.records().items():
            is_in_effect = studies.get(name) == record.study.digest
            if not is_in_effect or record.study == self._study:
                continue
            if record.waiting and self._is_approved(record.study):
                return record
        return None

    def _resume_study(self, unfinished: LocalModelRecord) -> None:
        try:
            self.load_study(unfinished.study)
        except OperatorError as error:
            log.info("study %s: local-only training can't continue: %s", unfinished.study.name, error)
            self._store.put(msgspec.structs.replace(unfinished, waiting=()))

    def _prune_deleted_studies(self, studies: Mapping[StudyName, Digest]) -> None:
        """Delete the local models of deleted studies, after a grace period. ``studies`` has their first digests."""
        now = system_clock()
        records = self._store.records()
        deleted = {name for name, record in records.items() if studies.get(name) != record.study.first_digest}
        self._missing_since = {name: self._missing_since.get(name, now) for name in deleted}

        for name, since in self._missing_since.items():
            if now >= since + DELETION_GRACE_S:
                self._store.remove(name)
                log.info("the study %s was deleted; removed its local model", name)


class _StopSignal(threading.Event):
    """An event that is set when the node needs this process, or when local-only training is not allowed.

    ``is_set`` also throttles the thread under CPU contention. The lowest scheduling priority would be simpler, but a
    round could then end up waiting for a starved mini-batch.
    """

    def __init__(self, preempted: threading.Event, may_continue: Callable[[], bool]) -> None:
        super().__init__()
        self._preempted = preempted
        self._may_continue = may_continue
        self._next_check_at = system_clock() + PERMISSION_CHECK_INTERVAL_S
        self._check_lock = threading.Lock()
        self._thread_id = threading.get_ident()
        self._sampled_at = system_clock()
        self._sampled_cpu_time = time.thread_time()

    def is_set(self) -> bool:
        """Return whether to stop. Any evaluation thread may call this; only one at a time queries the node."""
        if self._preempted.is_set():
            return True
        if threading.get_ident() == self._thread_id:
            self._throttle()

        is_check_due = system_clock() >= self._next_check_at
        if is_check_due and self._check_lock.acquire(blocking=False):
            try:
                if not super().is_set() and not self._may_continue():
                    self.set()
                self._next_check_at = system_clock() + PERMISSION_CHECK_INTERVAL_S
            finally:
                self._check_lock.release()
        return super().is_set()

    def _throttle(self) -> None:
        """Sleep if this thread has had to wait for the CPU since the last call."""
        elapsed = system_clock() - self._sampled_at
        cpu_elapsed = time.thread_time() - self._sampled_cpu_time
        if elapsed < CPU_SAMPLE_INTERVAL_S:
            return

        if cpu_elapsed < MIN_CPU_FRACTION * elapsed:
            self._preempted.wait(THROTTLE_FACTOR * cpu_elapsed)
        self._sampled_at = system_clock()
        self._sampled_cpu_time = time.thread_time()


def _node_callbacks(site: Site, study: StudyName) -> tuple[Callable[[Digest], bytes | None], Callable[[Gain], None]]:
    """Return two callbacks: one fetches a global model from the node, the other reports its gain at this site."""

    def fetch(digest: Digest) -> bytes | None:
        try:
            content = site.model(digest)
        except NodeGoneError:
            raise Interrupted from None
        except OperatorError:
            return None  # the node has deleted it
        return content if compute_digest(content) == digest else None

    def report(gain: Gain) -> None:
        try:
            site.gained(study, msgspec.json.encode(gain))
        except OperatorError:
            raise Interrupted from None

    return fetch, report
