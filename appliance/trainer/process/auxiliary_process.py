"""A second task process, which creates a new study's initial model while the first one keeps a study's state."""

import dataclasses

import msgspec

from appliance.common.errors import OperatorError
from appliance.common.ids import Monotonic
from appliance.site.client import Site
from appliance.trainer.process.supervisor import REPORT_TIMEOUT_S, SupervisedProcess
from appliance.trainer.process.task_process import ProcessSetup
from appliance.trainer.programs.study_state import info_decoder


class AuxiliaryProcess:
    """Runs only while the node has work for it, so that it holds no memory otherwise."""

    def __init__(self, setup: ProcessSetup) -> None:
        self._socket = setup.socket
        self._process = SupervisedProcess(dataclasses.replace(setup, is_auxiliary=True))
        self._has_work = False

    def poll(self, now: Monotonic, *, stopping: bool) -> bool:
        """Start or end the process as needed; return whether it is running."""
        if not stopping:
            self._ask_node()
        return self._process.poll(now, stopping=stopping or not self._has_work)

    def _ask_node(self) -> None:
        try:
            with Site(self._socket, REPORT_TIMEOUT_S) as site:
                info = info_decoder.decode(site.ask("GET", "/v1/site"))
        except (OperatorError, msgspec.MsgspecError):
            return  # the node may just be busy
        self._has_work = info.has_auxiliary_work
