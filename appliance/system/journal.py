"""Structured logging to the systemd journal, with fields for queries such as ``journalctl P2PFL_ROUND=12``.

Protocol: https://systemd.io/JOURNAL_NATIVE_PROTOCOL. An entry is just a datagram of lines, so no library is used: the
available ones need libsystemd's headers to build, or add fields of their own.
"""

import logging
import socket
import struct
from collections.abc import Callable, Mapping
from pathlib import Path
from types import TracebackType

from appliance.common.text_sanitizing import escape_unprintable

SOCKET = Path("/run/systemd/journal/socket")
MESSAGE_LIMIT = 16_384
"""Maximum size of a message in bytes; longer ones are truncated. The journal accepts datagrams of about 200 kB."""
PRIORITIES = {logging.CRITICAL: 2, logging.ERROR: 3, logging.WARNING: 4, logging.INFO: 6, logging.DEBUG: 7}
"""Syslog priorities; see sd-daemon(3)."""

Fields = Mapping[str, object]


class PlainFormatter(logging.Formatter):
    """Formats each record as one line, so that quoted text can't forge a log line. Tracebacks stay multi-line."""

    def formatMessage(self, record: logging.LogRecord) -> str:  # noqa: N802 - overrides logging.Formatter
        """Format the record with its message sanitized."""
        record.message = escape_unprintable(record.message)
        return super().formatMessage(record)

    def formatException(  # noqa: N802 - overrides logging.Formatter
        self, ei: tuple[type[BaseException], BaseException, TracebackType | None] | tuple[None, None, None]
    ) -> str:
        """Format the traceback with each line sanitized."""
        lines = super().formatException(ei).splitlines()
        return "\n".join(map(escape_unprintable, lines))


class JournalHandler(logging.Handler):
    """Sends each record as one journal entry. Never blocks on a slow or absent journal, which would stall consensus.

    An entry carries the fields that ``context`` returns (the node's current state). The fields in ``EXTRA_FIELDS``
    can be overridden per record through ``extra``.
    """

    EXTRA_FIELDS = ("peer", "round", "term", "event", "study")

    def __init__(self, path: Path = SOCKET) -> None:
        """Raises OSError if no journal listens at ``path``."""
        super().__init__()
        self.setFormatter(PlainFormatter("%(message)s"))  # level and name have their own fields
        self.context: Callable[[], Fields] = dict
        self._path = str(path)
        self._dropped = 0

        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as probe:
            probe.connect(self._path)
        # Left unconnected: after a restart, the journal listens on a new socket at the same path.
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        self._socket.setblocking(False)

    def emit(self, record: logging.LogRecord) -> None:
        """Send one entry. Entries that the journal rejects are dropped, and their count is logged when it recovers."""
        try:
            if self._dropped:
                notice = self._encode_entry(_dropped_record(self._dropped))
                is_notice_sent = self._send(notice)
                if not is_notice_sent:
                    self._dropped += 1
                    return
                self._dropped = 0

            is_sent = self._send(self._encode_entry(record))
            if not is_sent:
                self._dropped += 1
        except Exception:
            self.handleError(record)

    def _send(self, entry: bytes) -> bool:
        """Send an entry and return whether the journal accepted it."""
        try:
            self._socket.sendto(entry, self._path)
        except OSError:
            return False
        return True

    def close(self) -> None:
        """Close the socket."""
        self._socket.close()
        super().close()

    def _encode_entry(self, record: logging.LogRecord) -> bytes:
        extra = {name: getattr(record, name) for name in self.EXTRA_FIELDS if hasattr(record, name)}
        fields: dict[str, object] = {
            "MESSAGE": _truncate(self.format(record)),
            "PRIORITY": PRIORITIES.get(record.levelno, PRIORITIES[logging.INFO]),
            "SYSLOG_IDENTIFIER": "p2pfl-node",
            "CODE_MODULE": record.name,
        }
        context = {**self.context(), **extra}
        for name, value in context.items():
            fields[f"P2PFL_{name.upper()}"] = value

        entry = b""
        for name, value in fields.items():
            content = str(value).encode(errors="replace")
            entry += _encode_field(name, content)
        return entry


def _dropped_record(count: int) -> logging.LogRecord:
    noun = "lines" if count > 1 else "line"
    text = f"dropped {count} log {noun}: the journal was busy or unavailable"
    return logging.makeLogRecord({"name": __name__, "levelno": logging.WARNING, "msg": text})


def _truncate(text: str) -> str:
    content = text.encode(errors="replace")
    if len(content) <= MESSAGE_LIMIT:
        return text
    return content[:MESSAGE_LIMIT].decode(errors="ignore") + " ..."


def _encode_field(name: str, value: bytes) -> bytes:
    """Encode a field as ``NAME=value``, or in the length-prefixed form if the value contains a newline."""
    if b"\n" in value:
        return name.encode() + b"\n" + struct.pack("<Q", len(value)) + value + b"\n"
    return name.encode() + b"=" + value + b"\n"
