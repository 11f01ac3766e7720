"""Starts the process in which a site trains a finished study's script by itself (``privacy.site_gains``)."""

import logging
import os
import shutil
import signal
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import NoReturn

import msgspec

from appliance.common.errors import ApplianceError, OperatorError
from appliance.common.ids import Digest, Monotonic
from appliance.protocol.gain_reports import GainRecord
from appliance.site.alone_orders import AloneOrder, AloneOrders, AloneResult
from appliance.site.client import Site
from appliance.trainer.loading.workspace import ALONE_STATE_PREFIX, CHECKPOINT_DIR, alone_state_path
from appliance.trainer.process.dry_run_process import REQUEST_TIMEOUT_S
from appliance.trainer.process.personal_process import DELETION_GRACE_S, MAX_FAILURES, PersonalProcess
from appliance.trainer.process.supervisor import clean_up_child, describe_exit, fork_child
from appliance.trainer.process.task_process import ProcessSetup, init_process
from appliance.trainer.process.trainer_approvals import TrainerApprovals

RunAlone = Callable[[ProcessSetup, AloneOrder], None]
"""Trains until the order is done, or must yield. Raises OperatorError if it fails."""

_orders_decoder = msgspec.json.Decoder(AloneOrders)

log = logging.getLogger(__name__)


def fetch_orders(site: Site) -> AloneOrders | None:
    """Return None if the node is down, or has no leader."""
    try:
        return _orders_decoder.decode(site.ask("GET", "/v1/alone"))
    except OperatorError:
        return None


def send_result(site: Site, result: AloneResult) -> None:
    """Return once the node has stored the result. Raises OperatorError."""
    site.ask("POST", "/v1/alone", msgspec.json.encode(result))


class AloneProcess:
    """Runs one order at a time, and only while the site has no other work."""

    def __init__(self, setup: ProcessSetup, personal: PersonalProcess, run: RunAlone) -> None:
        self._setup = setup
        self._personal = personal
        self._run = run
        self._approvals = TrainerApprovals(setup.approvals, setup.directory, setup.read_datasets)
        self._failures = Counter[Digest]()
        self._missing_since: dict[Path, Monotonic] = {}
        self._child: tuple[int, AloneOrder] | None = None

    def poll(self, now: Monotonic, /, *, stopping: bool) -> bool:
        """Start or end the child as needed; return whether it is running."""
        if self._child is not None:
            self._poll_child(*self._child, stopping=stopping)
        elif not stopping:
            try:
                with Site(self._setup.socket, REQUEST_TIMEOUT_S) as site:
                    order = self._choose_order(site, now)
            except (ApplianceError, OSError, msgspec.MsgspecError) as error:
                log.warning("can't train a study alone: %s", error)
                return False
            if order is not None:
                self._start(order)
        return self._child is not None

    def _poll_child(self, pid: int, order: AloneOrder, *, stopping: bool) -> None:
        exited_pid, status = os.waitpid(pid, os.WNOHANG)
        if not exited_pid:
            if stopping:
                os.kill(pid, signal.SIGTERM)
            return

        clean_up_child(pid)
        self._child = None
        if not status or stopping:
            return
        self._failures[order.ending] += 1
        if os.WIFSIGNALED(status):
            log.warning("study %s: training alone has failed: %s", order.study.name, describe_exit(status))
        if self._failures[order.ending] == MAX_FAILURES:
            log.warning("study %s: giving up on training alone; to try again, restart the trainer", order.study.name)

    def _choose_order(self, site: Site, now: Monotonic) -> AloneOrder | None:
        """Return the order that is due, if any. Also report the orders that have failed too often."""
        listed = fetch_orders(site)
        if listed is None:
            return None
        self._remove_unneeded_state(listed.orders, now)

        for order in listed.orders:
            if self._failures[order.ending] >= MAX_FAILURES:
                if not order.has_failed:
                    send_result(site, AloneResult(record=GainRecord(ending=order.ending, state="failed")))
            elif listed.is_idle and listed.may_train and self._may_begin(order):
                return order
        return None

    def _may_begin(self, order: AloneOrder) -> bool:
        if order.awaits_base:
            return False
        try:
            self._approvals.require(order.study)
        except OperatorError:  # it may be approved again
            return False
        return not self._personal.precedes(order.study)

    def _remove_unneeded_state(self, orders: list[AloneOrder], now: Monotonic) -> None:
        """Remove the unfinished work of the studies that were deleted, refused or extended."""
        directory = self._setup.directory.absolute()
        needed = {alone_state_path(directory, order.ending) for order in orders}
        unneeded = set(directory.glob(f"{CHECKPOINT_DIR}/{ALONE_STATE_PREFIX}*")) - needed
        self._missing_since = {path: self._missing_since.get(path, now) for path in unneeded}
        for path, since in self._missing_since.items():
            if now > since + DELETION_GRACE_S:
                shutil.rmtree(path, ignore_errors=True)

    def _start(self, order: AloneOrder) -> None:
        pid = fork_child()
        if not pid:
            self._serve(order)
        self._child = pid, order

    def _serve(self, order: AloneOrder) -> NoReturn:
        status = 1
        try:
            init_process()
            self._run(self._setup, order)
            status = 0
        except OperatorError as error:
            log.warning("study %s: training alone has failed: %s", order.study.name, error)
        except BaseException:  # it must not unwind into the parent's code
            log.exception("study %s: can't train alone", order.study.name)
        finally:
            logging.shutdown()
            os._exit(status)
