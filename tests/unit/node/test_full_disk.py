"""On a full disk, the node waits, reports that to systemd, the log and the API, and resumes when there is space."""

import asyncio
import errno
import logging
import os
from collections.abc import Callable
from pathlib import Path

import pytest

from appliance.common.errors import DiskFullError, StateError
from appliance.node import full_disk
from appliance.node.full_disk import has_space, run_with_full_disk_retry
from appliance.system.files import state_error
from appliance.system.sd_notify import Notifier

DISK_FULL = state_error("write", Path("/state/log"), OSError(errno.ENOSPC, os.strerror(errno.ENOSPC)))


class _RecordingNotifier(Notifier):
    def __init__(self) -> None:
        super().__init__()
        self.states: list[str] = []
        self.watchdog_interval_s = 0.01

    def _notify(self, state: str) -> bool:
        self.states.append(state)
        return True


async def _until(condition: Callable[[], object]) -> None:
    async with asyncio.timeout(10):
        while not condition():  # noqa: ASYNC110 - the other side of a socket sets no event
            await asyncio.sleep(0.01)


async def test_node_waits_on_full_disk_and_resumes_with_space(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO)
    runs: list[int] = []
    space = [False]
    monkeypatch.setattr(full_disk, "has_space", lambda _: space[0])
    notifier, reasons, stop = _RecordingNotifier(), list[str](), asyncio.Event()

    async def run() -> None:
        runs.append(len(runs))
        if len(runs) == 1:
            raise DISK_FULL

    task = asyncio.create_task(
        run_with_full_disk_retry(
            run, state=tmp_path, set_unavailable=lambda *reason: reasons.append(reason), stop=stop, notifier=notifier
        )
    )
    await _until(lambda: notifier.states.count("WATCHDOG=1") > 2)
    assert notifier.states[:2] == [
        "STATUS=waiting: can't write /state/log: the disk is full; free some space",
        "READY=1",
    ]
    [(waiting_reason, kind)] = reasons
    assert kind == "disk-full"
    assert waiting_reason.startswith(str(DISK_FULL))
    assert "waiting for space" in waiting_reason
    assert runs == [0]
    space[0] = True
    await asyncio.wait_for(task, 10)
    assert runs == [0, 1]
    assert reasons[1:] == [("the node is starting", "node-gone")]
    assert [record.levelname for record in caplog.records] == ["ERROR", "INFO"]


async def test_node_can_be_stopped_while_waiting_for_space(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(full_disk, "has_space", lambda _: False)
    notifier, stop, runs = _RecordingNotifier(), asyncio.Event(), []

    async def run() -> None:
        runs.append(1)
        raise DISK_FULL

    task = asyncio.create_task(
        run_with_full_disk_retry(run, state=tmp_path, set_unavailable=lambda *_: None, stop=stop, notifier=notifier)
    )
    await _until(lambda: "READY=1" in notifier.states)
    stop.set()
    await asyncio.wait_for(task, 10)
    assert runs == [1]


async def test_other_disk_error_stops_node(tmp_path: Path) -> None:
    async def run() -> None:
        raise state_error("write", Path("/state/log"), OSError(errno.EIO, "I/O error"))

    with pytest.raises(StateError, match="I/O error"):
        await run_with_full_disk_retry(
            run,
            state=tmp_path,
            set_unavailable=lambda *_: None,
            stop=asyncio.Event(),
            notifier=Notifier(),
        )


def test_has_space_detects_full_disk_and_leaves_no_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    assert has_space(tmp_path)
    monkeypatch.setattr(full_disk, "write_fully", _no_space)
    assert not has_space(tmp_path)
    assert list(tmp_path.iterdir()) == []
    with pytest.raises(StateError, match=r"can't write to .*/none"):
        has_space(tmp_path / "none")


def _no_space(handle: int, content: bytes) -> None:
    raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))


@pytest.mark.parametrize(("number", "full"), [(errno.ENOSPC, True), (errno.EDQUOT, True), (errno.EIO, False)])
def test_enospc_and_edquot_map_to_disk_full_error(number: int, full: bool) -> None:
    assert isinstance(state_error("write", Path("x"), OSError(number, "x")), DiskFullError) is full
