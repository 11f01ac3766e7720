"""What ``test_watchdog.py`` shares with other tests."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.end_to_end.process.systemd import Systemd

WATCHDOG_S = 30.0


@pytest.fixture
def systemd(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Systemd]:
    listener = Systemd(tmp_path / "notify")
    monkeypatch.setenv("NOTIFY_SOCKET", str(listener.path))
    monkeypatch.setenv("WATCHDOG_USEC", str(int(WATCHDOG_S * 1e6)))
    yield listener
    listener.close()
