"""The worker processes of a simulation. A site stays in one worker, so its task keeps its state between rounds."""

import contextlib
import functools
import logging
import os
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, TypeVar

from joblib import parallel
from joblib.externals import loky  # type: ignore[import-untyped]  # joblib has no annotations

from appliance.common.errors import OperatorError
from appliance.protocol.model_metadata import Gain
from appliance.protocol.study import Study
from appliance.simulation.site import SiteSetup, Submission
from appliance.site.work_orders import WorkOrder
from appliance.study_setup.base_model import Producer
from appliance.system.imports import import_and_freeze
from appliance.trainer.loading.task_errors import task_errors
from appliance.trainer.programs.environment import task_environment

if TYPE_CHECKING:
    from appliance.simulation.task_site import TaskSite

MAX_LOADED_SITES = 50
"""The most sites that a worker keeps in memory. Any further site is loaded again for each work order."""
_PARENT_POLL_INTERVAL_S = 1.0
T = TypeVar("T")


@dataclass(frozen=True, slots=True, kw_only=True)
class _Worker:
    """A worker process, and the working directory that it has inherited. Another directory may take that one's path."""

    executor: loky.ProcessPoolExecutor
    working_directory: os.stat_result


_workers: dict[int, _Worker] = {}
"""The workers, by number. They outlive a run, because each takes seconds to import PyTorch."""
_workers_lock = threading.Lock()
_loaded: dict[Path, "TaskSite"] = {}


def count_cores() -> int:
    return len(os.sched_getaffinity(0))


def count_workers(*, needs_new_process: bool) -> int:
    """Return the number of worker processes to use.

    With 0, the sites run in this process: on one core, or if ``joblib.parallel_config`` rules out other processes.
    """
    backend, _ = parallel.get_active_backend()
    if not isinstance(backend, parallel.LokyBackend):
        return 0
    if count_cores() == 1 and not needs_new_process:
        return 0
    return count_cores()


def stop_workers() -> None:
    """Kill the workers. New ones start when they are needed."""
    with _workers_lock:
        while _workers:
            _, worker = _workers.popitem()
            worker.executor.shutdown(kill_workers=True)


def has_working_directory_changed() -> bool:
    """Return whether a worker was started in another directory, so that relative paths name other files there."""
    with _workers_lock:
        return any(not os.path.samestat(worker.working_directory, os.stat(".")) for worker in _workers.values())


@dataclass(frozen=True, slots=True, kw_only=True)
class WorkerSite:
    """A ``TaskSite`` in the worker with the number ``worker``, or in this process if that is None.

    The directories of one run's sites must have the same parent.
    """

    study: Study
    setup: SiteSetup
    directory: Path
    producer: Producer | None
    worker: int | None

    def execute(self, order: WorkOrder, base: bytes | None) -> Submission:
        """See ``SiteTrainer.execute``."""
        return self._call(functools.partial(_execute, self, order, base))

    def gain(self, global_model: bytes) -> tuple[Gain, int]:
        """See ``TaskSite.gain``."""
        return self._call(functools.partial(_gain, self, global_model))

    def _call(self, function: Callable[[], T]) -> T:
        if self.worker is None:
            return function()

        try:
            future: Future[T] = _get_worker(self.worker).submit(function)
            return future.result()
        except loky.BrokenProcessPool:
            raise OperatorError(
                "the process that trains has ended, perhaps for lack of memory",
                remedy="try p2pfl-node check, or fewer sites",
            ) from None


def _get_worker(number: int) -> loky.ProcessPoolExecutor:
    with _workers_lock:
        if number not in _workers:
            executor = loky.ProcessPoolExecutor(
                max_workers=1, initializer=_exit_with_parent, initargs=(os.getpid(),), env={"OPENBLAS_NUM_THREADS": "1"}
            )
            _workers[number] = _Worker(executor=executor, working_directory=os.stat("."))
        return _workers[number].executor


def _exit_with_parent(parent: int) -> None:
    def watch() -> None:
        while os.getppid() == parent:
            time.sleep(_PARENT_POLL_INTERVAL_S)
        os._exit(1)

    threading.Thread(target=watch, daemon=True).start()


def _execute(site: WorkerSite, order: WorkOrder, base: bytes | None) -> Submission:
    with _running_task(site):
        return _load(site).execute(order, base)


def _gain(site: WorkerSite, global_model: bytes) -> tuple[Gain, int]:
    with _running_task(site):
        return _load(site).gain(global_model)


@contextlib.contextmanager
def _running_task(site: WorkerSite) -> Iterator[None]:
    with (
        task_environment(site.study, site.setup.datasets, site.directory / "workspace"),
        task_errors(f"the task {site.study.task.name} fails", site.setup.code_dir),
        _naming_logs(site),
    ):
        yield


@contextlib.contextmanager
def _naming_logs(site: WorkerSite) -> Iterator[None]:
    """Put the site's name before whatever is logged. A process works for one site at a time."""
    create_record = logging.getLogRecordFactory()

    def create_named_record(*args: object, **kwargs: object) -> logging.LogRecord:
        record = create_record(*args, **kwargs)
        label = site.setup.label
        if record.args:  # the message is then a format string
            label = label.replace("%", "%%")
        record.msg = f"{label}: {record.msg}"
        return record

    logging.setLogRecordFactory(create_named_record)
    try:
        yield
    finally:
        logging.setLogRecordFactory(create_record)


def _load(site: WorkerSite) -> "TaskSite":
    task_site = import_and_freeze("appliance.simulation.task_site")  # only a process that trains imports PyTorch
    if site.directory in _loaded:
        return _loaded[site.directory]
    if any(directory.parent != site.directory.parent for directory in _loaded):
        _loaded.clear()  # the loaded sites belong to an earlier run

    loaded: TaskSite = task_site.TaskSite(site.study, site.setup, site.directory, site.producer)
    if len(_loaded) < MAX_LOADED_SITES:
        _loaded[site.directory] = loaded
    return loaded
