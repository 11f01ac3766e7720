"""The socket pair on which a private script's requests reach the ledger (``appliance.site.private_rounds``)."""

import contextlib
import logging
import os
import socket
import threading
from collections.abc import Callable
from pathlib import Path

import msgspec

from appliance.common.errors import OperatorError, PrivacyError
from appliance.common.private_process import LEDGER_VARIABLE
from appliance.site.private_rounds import BeginReply, BeginRequest, Grant, Refusal, request_decoder

MAX_REQUEST_BYTES = 16 * 2**20
"""A request lists all private studies that the site has ever had."""
CLOSE_TIMEOUT_S = 5.0

Begin = Callable[[BeginRequest], Grant]

log = logging.getLogger(__name__)


class LedgerChannel:
    """Answers a script's requests in a thread, until ``close``.

    Attributes:
        script_end: the socket that the script inherits.
    """

    def __init__(self, begin: Begin | None, wait_marker: Path) -> None:
        """Without ``begin``, every request is refused. ``wait_marker`` exists while the script waits for a reply."""
        self._begin = begin
        self._wait_marker = wait_marker
        self._own_end, self.script_end = socket.socketpair()
        self._thread = threading.Thread(target=self._serve, name="ledger", daemon=True)
        self._thread.start()

    @property
    def variables(self) -> dict[str, str]:
        """The script's environment variables."""
        descriptor = self.script_end.fileno()
        return {LEDGER_VARIABLE: f"{descriptor}:{os.fstat(descriptor).st_ino}"}

    def close(self) -> None:
        """Send no further reply. It may be called again."""
        self._shut_down()
        self._thread.join(CLOSE_TIMEOUT_S)
        self._own_end.close()
        self.script_end.close()

    def _shut_down(self) -> None:
        with contextlib.suppress(OSError):
            self._own_end.shutdown(socket.SHUT_RDWR)

    def _serve(self) -> None:
        try:
            with contextlib.suppress(OSError), self._own_end.makefile("rb") as lines:
                while line := lines.readline(MAX_REQUEST_BYTES):
                    request = request_decoder.decode(line)
                    reply = BeginReply(id=request.id, outcome=self._answer(request))
                    self._own_end.sendall(msgspec.json.encode(reply) + b"\n")
        except msgspec.MsgspecError as error:
            log.warning("a script's request to the privacy ledger is invalid: %s", error)
        finally:
            self._shut_down()  # ends the script's wait, whatever has ended this thread

    def _answer(self, request: BeginRequest) -> Grant | Refusal:
        if self._begin is None:
            return Refusal(reason="this run of the script may not take part in rounds", why="task")

        with contextlib.suppress(OSError):  # the marker only keeps the wait from counting as a hang
            self._wait_marker.touch()
        try:
            return self._begin(request)
        except PrivacyError as error:
            return Refusal(reason=str(error), why="privacy")
        except OperatorError as error:
            return Refusal(reason=str(error), why="task")
        finally:
            self._wait_marker.unlink(missing_ok=True)
