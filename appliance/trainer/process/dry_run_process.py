"""Runs the node's dry runs one at a time, each in a child of the supervisor."""

import contextlib
import logging
import os
import shutil
import signal
import tempfile
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import NoReturn

import msgspec

from appliance.common.errors import OperatorError
from appliance.common.ids import Monotonic
from appliance.common.problems.faults import TABLE_TOO_LARGE
from appliance.common.timing import Backoff
from appliance.site.client import RESPONSE_TIMEOUT_S, Site
from appliance.site.dry_runs import DryRunOrder, DryRunResult
from appliance.study_setup.prepared_environment import ENVIRONMENTS_DIR
from appliance.study_setup.prepared_weights import weights_directory
from appliance.task_types.registry import task_type
from appliance.trainer.process.supervisor import clean_up_child, describe_exit, fork_child, is_killed, kill_group
from appliance.trainer.process.table_memory import MAX_ATTEMPTS
from appliance.trainer.process.task_process import ProcessSetup, init_process

TIMEOUT_S = 600.0
REQUEST_TIMEOUT_S = 1.0
"""A hung node must not block the supervisor."""
_REPORTED_STATUS = 78
"""The exit status of a child that has a result. It is not 0, with which a study's code might exit."""
_NO_MEMORY_STATUS = 79

_orders_decoder = msgspec.json.Decoder(list[DryRunOrder])

log = logging.getLogger(__name__)


@dataclass(slots=True)
class _Attempts:
    """The state of a study's data at its latest dry run, and when to repeat a run that has failed."""

    inputs: object
    retry: Backoff = field(default_factory=lambda: Backoff(initial_s=30.0, max_s=600.0))
    memory_failures: int = 0

    def may_repeat(self, now: Monotonic) -> bool:
        return self.retry.is_due(now) and self.memory_failures < MAX_ATTEMPTS


@dataclass(slots=True)
class _Child:
    pid: int
    order: DryRunOrder
    directory: str
    deadline: float
    is_killed: bool = False


class DryRunProcess:
    """The dry runs of one node. ``check`` is called in the child, and only for a study that the site has approved."""

    def __init__(self, setup: ProcessSetup, check: Callable[[DryRunOrder], DryRunResult]) -> None:
        self._setup = setup
        self._check = check
        self._attempts: dict[str, _Attempts] = {}
        self._child: _Child | None = None

    def poll(self, now: Monotonic, *, stopping: bool) -> bool:
        """Start or end a dry run as needed; return whether one is running."""
        if self._child is not None:
            self._reap(self._child, now)

        orders = [] if stopping else self._fetch_orders()
        if self._child is not None:
            self._kill_if_unwanted(self._child, orders, now)
            return True

        # An operator may be waiting for a missing result.
        for order in sorted(orders or (), key=lambda order: not order.needs_result):
            if self._is_approved(order) and self._start_if_due(order, now):
                break
        return self._child is not None

    def _fetch_orders(self) -> list[DryRunOrder] | None:
        """Return the node's orders; None if it does not respond."""
        try:
            with Site(self._setup.socket, REQUEST_TIMEOUT_S) as site:
                return _orders_decoder.decode(site.ask("GET", "/v1/dry-runs"))
        except (OperatorError, msgspec.MsgspecError):
            return None

    def _is_approved(self, order: DryRunOrder) -> bool:
        try:
            self._setup.approvals.require(order.study)
        except (OperatorError, OSError) as error:
            self._attempts.pop(order.id, None)  # so that an approval starts a run at once
            self._report(order, DryRunResult(state="failed", reason=str(error)))
            return False
        return True

    def _start_if_due(self, order: DryRunOrder, now: Monotonic) -> bool:
        inputs = self._find_inputs(order)
        attempts = self._attempts.get(order.id)
        if attempts is None or attempts.inputs != inputs:
            self._attempts[order.id] = _Attempts(inputs)
            self._report(order, DryRunResult(state="checking"))
        elif not order.needs_result and not (order.has_failed and attempts.may_repeat(now)):
            return False

        try:
            self._start(order, now)
        except OSError as error:
            self._report(order, DryRunResult(state="unknown", reason=f"the dry run can't start: {error.strerror}"))
        return True

    def _find_inputs(self, order: DryRunOrder) -> object:
        """Return a value that changes with a reload, with the prepared files, and with a dataset's file."""
        paths = [self._setup.socket]
        if prepared := self._setup.prepared_dir:
            paths += [prepared / ENVIRONMENTS_DIR, weights_directory(order.study.task, prepared)]
        with contextlib.suppress(OperatorError, KeyError):  # the dry run reports it
            data = self._setup.read_datasets()[order.study.task.data]
            paths += [*data.paths, *data.link_targets]

        states = {}
        for path in paths:
            with contextlib.suppress(OSError):
                status = path.stat()
                states[path] = (status.st_ino, status.st_size, status.st_ctime_ns)
        return states

    def _start(self, order: DryRunOrder, now: Monotonic) -> None:
        if order.loads_data:
            log.info("study %s: dry run on the data %s", order.study.name, order.study.task.data)
        directory = tempfile.mkdtemp(prefix="p2pfl-node.")
        pid = fork_child()
        if not pid:
            self._run_child(order, directory)
        self._child = _Child(pid=pid, order=order, directory=directory, deadline=now + TIMEOUT_S)

    def _run_child(self, order: DryRunOrder, directory: str) -> NoReturn:
        try:
            init_process()
            tempfile.tempdir = directory  # the parent removes it, also if this process is killed
            logging.disable(logging.WARNING)  # the task's messages would read like those of a round
            self._report(order, self._check(order), RESPONSE_TIMEOUT_S)
            os._exit(_REPORTED_STATUS)
        except MemoryError:
            os._exit(_NO_MEMORY_STATUS)
        except BaseException:  # it must not unwind into the parent's code
            log.exception("the dry run failed")
        finally:
            os._exit(1)

    def _reap(self, child: _Child, now: Monotonic) -> None:
        exited_pid, status = os.waitpid(child.pid, os.WNOHANG)
        if not exited_pid:
            return

        self._child = None
        clean_up_child(child.pid)
        shutil.rmtree(child.directory, ignore_errors=True)
        has_table = task_type(child.order.study.task).source == "table"
        lacks_memory = is_killed(status) or os.waitstatus_to_exitcode(status) == _NO_MEMORY_STATUS
        is_too_large = has_table and lacks_memory and not child.is_killed
        if attempts := self._attempts.get(child.order.id):
            attempts.retry.record_attempt(now)
            if is_too_large:
                attempts.memory_failures += 1

        has_crashed = os.waitstatus_to_exitcode(status) not in (_REPORTED_STATUS, -signal.SIGTERM)
        if has_crashed and not child.is_killed:
            if is_too_large:
                reason = TABLE_TOO_LARGE
            elif os.waitstatus_to_exitcode(status) == _NO_MEMORY_STATUS:
                reason = "in the dry run, the task ran out of memory; give the trainer more"
            else:
                reason = f"in the dry run, {describe_exit(status)}"
            self._report(child.order, DryRunResult(state="failed", reason=reason, problem="other"))

    def _kill_if_unwanted(self, child: _Child, orders: list[DryRunOrder] | None, now: Monotonic) -> None:
        running = child.order
        is_ordered = True
        if orders is not None:
            is_ordered = any(order.id == running.id and order.loads_data == running.loads_data for order in orders)

        if now >= child.deadline:
            reason = f"the dry run took more than {TIMEOUT_S / 60:g} minutes"
            self._report(running, DryRunResult(state="unknown", reason=reason))
        elif is_ordered and self._is_approved(running):
            return
        child.is_killed = True
        kill_group(child.pid)

    def _report(self, order: DryRunOrder, result: DryRunResult, timeout_s: float = REQUEST_TIMEOUT_S) -> None:
        # A node that misses the result orders the run again.
        with contextlib.suppress(OperatorError), Site(self._setup.socket, timeout_s) as site:
            site.ask("PUT", f"/v1/dry-runs/{order.id}", result.encode())
