"""The socket pair on which a script asks for its site's records and for grants (``appliance.site.script_channel``)."""

import contextlib
import os
import socket
import threading
from pathlib import Path

from appliance.site.channel_messages import Answer, Question
from appliance.system.private_process import CHANNEL_VARIABLE
from appliance.trainer.units.server import UnitServer, serve

CLOSE_TIMEOUT_S = 5.0


class ScriptChannel:
    """Answers a script's requests in a thread, until ``close``.

    Attributes:
        script_end: the socket that the script inherits.
    """

    def __init__(self, server: UnitServer, wait_marker: Path) -> None:
        """``wait_marker`` exists while the script waits for a reply."""
        self._server = server
        self._wait_marker = wait_marker
        self._own_end, self.script_end = socket.socketpair()
        self._thread = threading.Thread(target=self._serve, name="script-channel", daemon=True)
        self._thread.start()

    @property
    def variables(self) -> dict[str, str]:
        """The script's environment variables."""
        descriptor = self.script_end.fileno()
        return {CHANNEL_VARIABLE: f"{descriptor}:{os.fstat(descriptor).st_ino}"}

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
            serve(self._own_end, self._answer)
        finally:
            self._shut_down()  # ends the script's wait, whatever has ended this thread

    def _answer(self, question: Question) -> Answer:
        with contextlib.suppress(OSError):  # the marker only keeps the wait from counting as a hang
            self._wait_marker.touch()
        try:
            return self._server.answer(question)
        finally:
            self._wait_marker.unlink(missing_ok=True)
