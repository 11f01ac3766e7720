"""Notifies systemd: READY, STATUS, WATCHDOG, STOPPING. Does nothing if systemd did not start the node."""

import os

from sdnotify import SystemdNotifier

from appliance.common.text_sanitizing import escape_unprintable

MAX_STATUS_CHARS = 1000
"""Maximum status length in characters: up to 4,000 bytes in UTF-8. systemd ignores messages over 4,096 bytes."""


class Notifier:
    """An sd_notify(3) client, for Type=notify and WatchdogSec."""

    def __init__(self) -> None:
        # Without systemd, the library would create a socket, fail to connect, and leak it.
        self._notifier = SystemdNotifier() if "NOTIFY_SOCKET" in os.environ else None
        if self._notifier is not None:
            self._notifier.debug = self._notifier.socket is not None  # makes the library raise errors
        self._last_status = ""

        self.watchdog_interval_s: float | None = None
        """The ping interval: a third of the watchdog timeout, or None if the watchdog is disabled."""
        microseconds = os.environ.get("WATCHDOG_USEC", "")
        if microseconds.isdigit():
            timeout_s = int(microseconds) / 1e6
            self.watchdog_interval_s = timeout_s / 3

    def ready(self) -> None:
        """Tell systemd that the node is ready."""
        self._notify("READY=1")
        if self._notifier is not None:
            # Later messages may be dropped: neither the node nor consensus may block on a busy systemd.
            self._notifier.socket.setblocking(False)

    def status(self, line: str) -> None:
        """Set the line in ``systemctl status``. It is sent only if it has changed, or if the last attempt failed."""
        if line == self._last_status:
            return

        message = f"STATUS={escape_unprintable(line)}"
        is_sent = self._notify(message[:MAX_STATUS_CHARS])
        if is_sent:
            self._last_status = line

    def ping_watchdog(self) -> None:
        """Ping the watchdog."""
        self._notify("WATCHDOG=1")

    def stopping(self) -> None:
        """Tell systemd that the node is shutting down."""
        self._notify("STOPPING=1")

    def _notify(self, state: str) -> bool:
        """Send a message. Return False if it needs to be retried."""
        if self._notifier is None:
            return True

        try:
            # The library sends Latin-1, and systemd reads UTF-8.
            self._notifier.notify(state.encode(errors="replace").decode("latin-1"))
        except OSError:
            return False
        return True
