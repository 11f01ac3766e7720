"""The native journal protocol over a real datagram socket: fields, priorities, newlines and size limits."""

import contextlib
import logging
import socket
import struct
from collections.abc import Iterator
from pathlib import Path

import pytest

from appliance.system.journal import MESSAGE_LIMIT, JournalHandler


@pytest.fixture
def journal(tmp_path: Path) -> Iterator[socket.socket]:
    """The socket on which the journal listens."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as listening:
        listening.bind(str(tmp_path / "socket"))
        listening.settimeout(5)
        yield listening


@pytest.fixture
def handler(journal: socket.socket, tmp_path: Path) -> Iterator[JournalHandler]:
    handler = JournalHandler(tmp_path / "socket")
    yield handler
    handler.close()


def parse(entry: bytes) -> dict[str, str]:
    """Parse an entry of the native journal protocol, with both text and length-prefixed fields."""
    fields = {}
    while entry:
        line, _, entry = entry.partition(b"\n")
        name, equals, value = line.partition(b"=")
        if not equals:
            (length,) = struct.unpack("<Q", entry[:8])
            value, entry = entry[8 : 8 + length], entry[8 + length :]
            assert entry[:1] == b"\n", "a length-prefixed value ends with a newline"
            entry = entry[1:]
        fields[name.decode()] = value.decode()
    return fields


def _log_and_receive(handler: JournalHandler, journal: socket.socket, **record: object) -> dict[str, str]:
    handler.handle(logging.makeLogRecord({"name": "appliance.node", "levelno": logging.INFO, **record}))
    return parse(journal.recv(1 << 20))


def test_entry_has_node_context_and_record_fields(handler: JournalHandler, journal: socket.socket) -> None:
    handler.context = lambda: {"node": "node1", "role": "leader", "term": 5, "round": 12}
    entry = _log_and_receive(
        handler, journal, msg="%s is down", args=("node3",), levelno=logging.WARNING, peer="node3", round=11
    )
    assert entry == {
        "MESSAGE": "node3 is down",
        "PRIORITY": "4",
        "SYSLOG_IDENTIFIER": "p2pfl-node",
        "CODE_MODULE": "appliance.node",
        "P2PFL_NODE": "node1",
        "P2PFL_ROLE": "leader",
        "P2PFL_TERM": "5",
        "P2PFL_ROUND": "11",
        "P2PFL_PEER": "node3",
    }


def test_newline_in_value_cannot_inject_field(handler: JournalHandler, journal: socket.socket) -> None:
    """Text from a peer cannot forge journal fields."""
    entry = _log_and_receive(handler, journal, msg="one\nPRIORITY=0\ntwo", peer="node3\nP2PFL_TERM=9")
    assert entry["MESSAGE"] == r"one\nPRIORITY=0\ntwo"
    assert entry["PRIORITY"] == "6"
    assert entry["P2PFL_PEER"] == "node3\nP2PFL_TERM=9"
    assert "P2PFL_TERM" not in entry


def test_control_characters_are_escaped(handler: JournalHandler, journal: socket.socket) -> None:
    """journalctl hides messages that contain control characters."""
    assert _log_and_receive(handler, journal, msg="%s", args=("back: \x1b[2Jgone",))["MESSAGE"] == r"back: \x1b[2Jgone"


def test_traceback_is_in_same_entry_as_message(handler: JournalHandler, journal: socket.socket) -> None:
    try:
        raise ValueError("broken")
    except ValueError as error:
        entry = _log_and_receive(handler, journal, msg="a bug", exc_info=(ValueError, error, error.__traceback__))
    assert entry["MESSAGE"].startswith("a bug\nTraceback")
    assert entry["MESSAGE"].endswith("ValueError: broken")


def test_long_message_is_truncated(handler: JournalHandler, journal: socket.socket) -> None:
    text = _log_and_receive(handler, journal, msg="é" * MESSAGE_LIMIT)["MESSAGE"]
    assert text == "é" * (MESSAGE_LIMIT // 2) + " ..."


def test_busy_journal_does_not_block_and_dropped_lines_are_reported(
    handler: JournalHandler, journal: socket.socket
) -> None:
    journal.setblocking(False)
    sent = 1000
    for number in range(sent):
        handler.handle(logging.makeLogRecord({"msg": f"line {number}"}))
    messages = _read_all(journal)
    assert messages == [f"line {number}" for number in range(len(messages))]
    assert len(messages) < sent, "the socket's queue must overflow"
    for text in ("later", "last"):
        handler.handle(logging.makeLogRecord({"msg": text}))
    drop_notice = f"dropped {sent - len(messages)} log lines: the journal was busy or unavailable"
    assert _read_all(journal) == [drop_notice, "later", "last"]


def _read_all(journal: socket.socket) -> list[str]:
    messages = []
    with contextlib.suppress(BlockingIOError):
        while True:
            messages.append(parse(journal.recv(1 << 20))["MESSAGE"])
    return messages


def test_handler_resumes_after_journal_restart(handler: JournalHandler, journal: socket.socket, tmp_path: Path) -> None:
    assert _log_and_receive(handler, journal, msg="before")["MESSAGE"] == "before"
    journal.close()
    (tmp_path / "socket").unlink()
    handler.handle(logging.makeLogRecord({"msg": "in between"}))
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as restarted:
        restarted.bind(str(tmp_path / "socket"))
        restarted.setblocking(False)
        handler.handle(logging.makeLogRecord({"msg": "after"}))
        assert _read_all(restarted) == ["dropped 1 log line: the journal was busy or unavailable", "after"]


def test_missing_journal_socket_raises(tmp_path: Path) -> None:
    with pytest.raises(FileNotFoundError):
        JournalHandler(tmp_path / "none")
