"""Local node processes: Ctrl-C never leaves an untracked process behind."""

import signal
import subprocess
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest

from appliance.demo import cluster
from appliance.demo.cluster import NodeProcess


def test_sigint_during_start_is_deferred_until_process_is_tracked(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    started: list[subprocess.Popen[bytes]] = []

    def interrupted(*_: object, **__: object) -> subprocess.Popen[bytes]:
        started.append(subprocess.Popen(["sleep", "60"]))
        signal.raise_signal(signal.SIGINT)  # the process exists, but the caller has no handle to it yet
        return started[0]

    fake = SimpleNamespace(Popen=interrupted, DEVNULL=subprocess.DEVNULL)
    monkeypatch.setattr(cluster, "subprocess", fake)
    node = NodeProcess(tmp_path / "node.toml", cast(Any, None))
    # SIGINT may be ignored if the tests run in the background.
    previous_handler = signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        with pytest.raises(KeyboardInterrupt):
            node.start()
        assert node.process is started[0]
    finally:
        signal.signal(signal.SIGINT, previous_handler)
        started[0].kill()
        started[0].wait()
