"""Logging setup: structured records to the systemd journal if available, otherwise plain text to standard error."""

import logging
import os
import sys
import threading
from collections import OrderedDict
from collections.abc import Hashable

from appliance.common.clock import Clock, system_clock
from appliance.common.ids import Monotonic, NodeName
from appliance.systemd.journal import PRIORITIES, JournalHandler, PlainFormatter

REPEAT_INTERVAL_S = 60.0
_MAX_TRACKED_MESSAGES = 256


def configure_logging(node: NodeName, level: str) -> JournalHandler | None:
    """Configure logging for this process. Return the journal handler, or None if logging to standard error."""
    handler, journal = _create_handler(node)
    handler.addFilter(DuplicateFilter(system_clock))
    logging.basicConfig(handlers=[handler], force=True)
    set_level(level)
    # Below WARNING, asyncio's messages are only useful for debugging asyncio itself.
    logging.getLogger("asyncio").setLevel(logging.WARNING)
    return journal


def set_level(level: str) -> None:
    """Set the root log level (``logging.level``)."""
    logging.getLogger().setLevel(level.upper())


def _create_handler(node: NodeName) -> tuple[logging.Handler, JournalHandler | None]:
    if "JOURNAL_STREAM" in os.environ:
        try:
            journal = JournalHandler()
        except OSError:
            handler = logging.StreamHandler(sys.stderr)
            handler.setFormatter(PriorityFormatter("%(message)s"))
            return handler, None
        return journal, journal
    handler = logging.StreamHandler(sys.stderr)
    handler.setFormatter(PlainFormatter(f"%(asctime)s {node} %(levelname)-7s %(message)s"))
    return handler, None


class PriorityFormatter(PlainFormatter):
    """Prefixes each line with its sd-daemon(3) priority, for a journal that only captures standard error."""

    def format(self, record: logging.LogRecord) -> str:
        priority = f"<{PRIORITIES.get(record.levelno, 6)}>"
        return "\n".join(priority + line for line in super().format(record).splitlines())


class DuplicateFilter(logging.Filter):
    """Suppresses identical messages for a minute; the next one that is logged reports the suppressed count.

    Records with ``is_news`` in their ``extra`` are never suppressed: if a peer goes down twice in a minute, both events
    should be logged.
    """

    def __init__(self, clock: Clock, interval_s: float = REPEAT_INTERVAL_S) -> None:
        super().__init__()
        self._clock = clock
        self._interval_s = interval_s
        self._last_logged: OrderedDict[Hashable, tuple[Monotonic, int]] = OrderedDict()
        self._lock = threading.Lock()  # records come from several threads

    def filter(self, record: logging.LogRecord) -> bool:
        """Return whether to log a record, and append the number of suppressed duplicates to its message."""
        if getattr(record, "is_news", False):
            return True
        now, text = self._clock(), record.getMessage()
        with self._lock:
            logged_at, suppressed = self._last_logged.get((record.levelno, text), (None, 0))
            if logged_at is not None and now - logged_at < self._interval_s:
                self._last_logged[record.levelno, text] = logged_at, suppressed + 1
                return False
            self._last_logged[record.levelno, text] = now, 0
            self._last_logged.move_to_end((record.levelno, text))
            if len(self._last_logged) > _MAX_TRACKED_MESSAGES:
                self._last_logged.popitem(last=False)
        if suppressed:
            record.msg, record.args = f"{text} ({suppressed} duplicates suppressed)", ()
        return True
