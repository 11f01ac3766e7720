"""The process that starts ServerApps. The task process can't, because it may be confined to another study."""

import logging
import os
import signal
from typing import NoReturn

import msgspec

from appliance.common.errors import OperatorError
from appliance.common.ids import Monotonic
from appliance.site.client import Site
from appliance.trainer.process.dry_run_process import REQUEST_TIMEOUT_S
from appliance.trainer.process.supervisor import clean_up_child, fork_child
from appliance.trainer.process.task_process import ProcessSetup, init_process
from appliance.trainer.process.trainer_approvals import TrainerApprovals
from appliance.trainer.programs.runner import ProgramRunner
from appliance.trainer.programs.server_apps import ServerApps

log = logging.getLogger(__name__)


class ServerAppProcess:
    """Runs only while the node has a ServerApp to follow, so that it holds no memory otherwise."""

    def __init__(self, setup: ProcessSetup) -> None:
        self._setup = setup
        self._pid: int | None = None

    def poll(self, now: Monotonic, *, stopping: bool) -> bool:  # noqa: ARG002 - the supervisor's interface
        """Start or end the child as needed; return whether it is running."""
        if self._pid is not None:
            self._poll_child(self._pid, stopping=stopping)
        elif not stopping and self._has_server_apps():
            self._pid = fork_child()
            if not self._pid:
                self._serve()
        return self._pid is not None

    def _poll_child(self, pid: int, *, stopping: bool) -> None:
        exited_pid, _ = os.waitpid(pid, os.WNOHANG)
        if exited_pid:
            clean_up_child(pid)
            self._pid = None
        elif stopping:
            os.kill(pid, signal.SIGTERM)

    def _has_server_apps(self) -> bool:
        try:
            with Site(self._setup.socket, REQUEST_TIMEOUT_S) as site:
                studies = msgspec.json.decode(site.ask("GET", "/v1/server-apps"), type=list[msgspec.Raw])
        except (OperatorError, msgspec.MsgspecError):  # the node is down, or has no leader
            return False
        return bool(studies)

    def _serve(self) -> NoReturn:
        setup = self._setup
        try:
            init_process()
            runner = ProgramRunner(
                approvals=TrainerApprovals(setup.approvals, setup.directory, setup.read_datasets),
                settings_for=setup.program_settings,
                read_datasets=setup.read_datasets,
                socket=setup.socket,
                directory=setup.directory,
                hand_over=lambda: None,  # this process has no work to leave
            )
            ServerApps(runner).run()
        except BaseException:  # it must not unwind into the parent's code
            log.exception("can't follow the Flower studies")
        finally:
            logging.shutdown()
            os._exit(0)
