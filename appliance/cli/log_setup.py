"""Sends the daemon's log to systemd's journal, with fields, or else to standard error, for people."""

import logging
import os
import sys
import threading
from collections import OrderedDict
from collections.abc import Hashable

from appliance.common.clock import Clock, system_clock
from appliance.common.ids import Monotonic, NodeName
from appliance.systemd.journal import PRIORITIES, JournalHandler, PlainFormatter

REPEATED_EVERY_S = 60.0
_REMEMBERED = 256


def set_up(node: NodeName, level: str) -> JournalHandler | None:
    """Set up the log of this node's process; return the journal's handler if the log goes to the journal."""
    handler, journal = _handler(node)
    handler.addFilter(Repeats(system_clock))
    logging.basicConfig(handlers=[handler], force=True)
    set_level(level)
    # At INFO and below, asyncio's log only helps its own developers.
    logging.getLogger("asyncio").setLevel(logging.WARNING)
    return journal


def set_level(level: str) -> None:
    """Log from this level on (``logging.level``)."""
    logging.getLogger().setLevel(level.upper())


def _handler(node: NodeName) -> tuple[logging.Handler, JournalHandler | None]:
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
    """One line for each event, after its priority (sd-daemon(3)): for a journal that only reads standard error."""

    def format(self, record: logging.LogRecord) -> str:
        """Return the lines of a record, each with its priority."""
        priority = f"<{PRIORITIES.get(record.levelno, 6)}>"
        return "\n".join(priority + line for line in super().format(record).splitlines())


class Repeats(logging.Filter):
    """Logs the same line only once a minute, and then says how often it was left out.

    Records with ``is_news`` in their ``extra`` are always logged: a peer that goes down twice in a minute is worth two
    lines.
    """

    def __init__(self, clock: Clock, interval_s: float = REPEATED_EVERY_S) -> None:
        super().__init__()
        self._clock = clock
        self._interval_s = interval_s
        self._said: OrderedDict[Hashable, tuple[Monotonic, int]] = OrderedDict()
        self._lock = threading.Lock()  # records come from several threads

    def filter(self, record: logging.LogRecord) -> bool:
        """Tell whether to log a record; add to it how many equal ones were left out."""
        if getattr(record, "is_news", False):
            return True
        now, text = self._clock(), record.getMessage()
        with self._lock:
            said_at, left_out = self._said.get((record.levelno, text), (None, 0))
            if said_at is not None and now - said_at < self._interval_s:
                self._said[record.levelno, text] = said_at, left_out + 1
                return False
            self._said[record.levelno, text] = now, 0
            self._said.move_to_end((record.levelno, text))
            if len(self._said) > _REMEMBERED:
                self._said.popitem(last=False)
        if left_out:
            record.msg, record.args = f"{text} ({left_out} more since this was last said)", ()
        return True
