"""sd_notify(3) over a real datagram socket. Without systemd, notifications are no-ops."""

import socket
from collections.abc import Iterator
from pathlib import Path

import pytest

from appliance.system.sd_notify import MAX_STATUS_CHARS, Notifier


@pytest.fixture
def systemd(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[socket.socket]:
    """The socket on which systemd listens."""
    path = tmp_path / "notify"
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as listening:
        listening.bind(str(path))
        listening.setblocking(False)
        monkeypatch.setenv("NOTIFY_SOCKET", str(path))
        monkeypatch.delenv("WATCHDOG_USEC", raising=False)
        yield listening


def _receive_all(systemd: socket.socket) -> list[str]:
    """Return all datagrams sent so far. On a Unix socket they can be read as soon as they are sent."""
    received = []
    try:
        while True:
            received.append(systemd.recv(4096).decode())
    except BlockingIOError:
        return received


def _close(notifier: Notifier) -> None:
    assert notifier._notifier is not None
    notifier._notifier.socket.close()


def test_notifies_ready_watchdog_and_stopping(systemd: socket.socket) -> None:
    notifier = Notifier()
    notifier.ready()
    notifier.ping_watchdog()
    notifier.stopping()
    assert _receive_all(systemd) == ["READY=1", "WATCHDOG=1", "STOPPING=1"]
    _close(notifier)


def test_status_is_sent_only_on_change(systemd: socket.socket) -> None:
    notifier = Notifier()
    for line in ("follower", "follower", "leader", "leader", "follower"):
        notifier.status(line)
    assert _receive_all(systemd) == ["STATUS=follower", "STATUS=leader", "STATUS=follower"]
    _close(notifier)


@pytest.mark.parametrize(
    ("line", "received"),
    [
        ("the disk of /data/Łódź is full", "the disk of /data/Łódź is full"),
        ("it says\nSTOPPING=1\x1b[2J", r"it says\nSTOPPING=1\x1b[2J"),
        ("a name in Latin-1: \udce9", r"a name in Latin-1: \udce9"),
        ("日" * 5000, "日" * (MAX_STATUS_CHARS - len("STATUS="))),
    ],
)
def test_status_is_escaped_and_truncated(systemd: socket.socket, line: str, received: str) -> None:
    notifier = Notifier()
    notifier.status("before")
    notifier.status(line)
    assert _receive_all(systemd) == ["STATUS=before", f"STATUS={received}"]
    _close(notifier)


def test_dropped_status_is_resent(systemd: socket.socket) -> None:
    notifier = Notifier()
    notifier.ready()
    for _ in range(1000):
        notifier.ping_watchdog()
    notifier.status("leader")
    assert "STATUS=leader" not in _receive_all(systemd)
    notifier.status("leader")
    assert _receive_all(systemd) == ["STATUS=leader"]
    _close(notifier)


@pytest.mark.parametrize(("allowed_us", "ping_s"), [("30000000", 10.0), ("", None), ("soon", None)])
def test_watchdog_interval_is_one_third_of_timeout(
    systemd: socket.socket, monkeypatch: pytest.MonkeyPatch, allowed_us: str, ping_s: float | None
) -> None:
    monkeypatch.setenv("WATCHDOG_USEC", allowed_us)
    notifier = Notifier()
    assert notifier.watchdog_interval_s == ping_s
    _close(notifier)


def test_notifications_are_no_ops_without_systemd(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("NOTIFY_SOCKET", raising=False)
    notifier = Notifier()
    notifier.ready()
    notifier.status("follower")
    notifier.ping_watchdog()
    notifier.stopping()


def test_notifier_does_not_block_when_systemd_does_not_read(systemd: socket.socket) -> None:
    notifier = Notifier()
    notifier.ready()
    for _ in range(1000):
        notifier.ping_watchdog()
    assert _receive_all(systemd)[0] == "READY=1"
    _close(notifier)
