"""A second task process, which does analyses and creates initial models while the main one trains."""

import dataclasses
import http.client
import select
import socket

import msgspec

from appliance.common.errors import OperatorError
from appliance.common.ids import Monotonic
from appliance.site.client import Site
from appliance.system.unix_sockets import UnixConnection
from appliance.trainer.process.supervisor import REPORT_TIMEOUT_S, SupervisedProcess
from appliance.trainer.process.task_process import ProcessSetup
from appliance.trainer.programs.study_state import info_decoder


class AuxiliaryProcess:
    """Runs only while the node has work for it, so that it holds no memory otherwise."""

    def __init__(self, setup: ProcessSetup) -> None:
        self._socket = setup.socket
        self._process = SupervisedProcess(dataclasses.replace(setup, is_auxiliary=True))
        self._has_work = False
        self._long_poll: UnixConnection | None = None

    def wakeup_socket(self) -> socket.socket | None:
        """Return the socket that becomes readable when there is work; None if no long poll is pending."""
        return None if self._long_poll is None else self._long_poll.sock

    def poll(self, now: Monotonic, *, stopping: bool) -> bool:
        """Start or end the process as needed; return whether it is running."""
        has_failed = not self._finish_long_poll()
        if not stopping:
            self._ask_node()
        if not (stopping or has_failed or self._has_work or self._long_poll):
            self._begin_long_poll()
        return self._process.poll(now, stopping=stopping or not self._has_work)

    def _ask_node(self) -> None:
        try:
            with Site(self._socket, REPORT_TIMEOUT_S) as site:
                info = info_decoder.decode(site.ask("GET", "/v1/site"))
        except (OperatorError, msgspec.MsgspecError):
            return  # the node may just be busy
        self._has_work = info.has_auxiliary_work

    def _begin_long_poll(self) -> None:
        """Send the request without waiting for its response. The supervisor forks, so it must have no threads."""
        connection = UnixConnection(self._socket, REPORT_TIMEOUT_S)
        try:
            # The node must close the connection, because forked children inherit it.
            connection.request("GET", "/v1/auxiliary-work", headers={"Connection": "close"})
        except OSError:
            connection.close()
        else:
            self._long_poll = connection

    def _finish_long_poll(self) -> bool:
        """Read the response if it has arrived. Return False after a failure, which would recur at once."""
        connection = self._long_poll
        if connection is None:
            return True
        readable, _, _ = select.select([connection.sock], [], [], 0)
        if not readable:
            return True

        self._long_poll = None
        try:
            with connection.getresponse() as response:
                return response.status == http.client.NO_CONTENT
        except (OSError, http.client.HTTPException):
            return False
        finally:
            connection.close()
