"""Logging setup: structured records to the systemd journal if available, otherwise plain text to standard error."""

import logging
import os
import sys
import threading

from appliance.common.clock import Clock, system_clock
from appliance.common.ids import NodeName
from appliance.common.log_throttle import Throttle
from appliance.system.journal import PRIORITIES, JournalHandler, PlainFormatter

REPEAT_INTERVAL_S = 60.0
_INFO_PRIORITY = 6


def configure_logging(node: NodeName, level: str) -> JournalHandler | None:
    """Configure logging for this process. Return the journal handler, or None if logging to standard error."""
    handler, journal = _create_handler(node)
    handler.addFilter(DuplicateFilter(system_clock))
    logging.basicConfig(handlers=[handler], level=level.upper(), force=True)
    # Below WARNING, asyncio's messages are only useful for debugging asyncio itself.
    logging.getLogger("asyncio").setLevel(logging.WARNING)
    return journal


def name_node(node: NodeName) -> None:
    """Label the following lines of the log with another node. The journal's entries have no label."""
    for handler in logging.getLogger().handlers:
        if isinstance(handler.formatter, NodeFormatter):
            handler.setFormatter(NodeFormatter(node))


def _create_handler(node: NodeName) -> tuple[logging.Handler, JournalHandler | None]:
    """Return the handler to install, and the same handler again if it is the journal's; otherwise None."""
    if "JOURNAL_STREAM" in os.environ:
        try:
            journal = JournalHandler()
        except OSError:
            handler = logging.StreamHandler(sys.stderr)
            handler.setFormatter(PriorityFormatter("%(message)s"))
            return handler, None
        return journal, journal

    handler = logging.StreamHandler(sys.stderr)
    handler.setFormatter(NodeFormatter(node))
    return handler, None


class NodeFormatter(PlainFormatter):
    """Labels each line with a node, also in a traceback, because several nodes may share a terminal."""

    def __init__(self, node: NodeName) -> None:
        super().__init__(f"%(asctime)s {node} %(levelname)-7s %(message)s")
        self._node = node

    def format(self, record: logging.LogRecord) -> str:
        return super().format(record).replace("\n", f"\n{self._node} | ")


class PriorityFormatter(PlainFormatter):
    """Prefixes each line with its sd-daemon(3) priority, for a journal that only captures standard error."""

    def format(self, record: logging.LogRecord) -> str:
        priority = PRIORITIES.get(record.levelno, _INFO_PRIORITY)
        lines = super().format(record).splitlines()
        return "\n".join(f"<{priority}>{line}" for line in lines)


class DuplicateFilter(logging.Filter):
    """Suppresses identical messages for a minute; the next one that is logged reports the suppressed count.

    Records with ``is_news`` in their ``extra`` are never suppressed: if a peer goes down twice in a minute, both events
    should be logged.
    """

    def __init__(self, clock: Clock) -> None:
        super().__init__()
        self._clock = clock
        self._throttle = Throttle(REPEAT_INTERVAL_S)
        self._lock = threading.Lock()  # records come from several threads

    def filter(self, record: logging.LogRecord) -> bool:
        """Return whether to log a record, and append the number of suppressed duplicates to its message."""
        if getattr(record, "is_news", False):
            return True

        now = self._clock()
        text = record.getMessage()
        with self._lock:
            suppressed = self._throttle.admit((record.levelno, text), now)
        if suppressed is None:  # this record is itself a duplicate
            return False

        if suppressed:
            record.msg = f"{text} (duplicates suppressed: {suppressed})"
            record.args = ()
        return True
