"""Manages the processes of a run, each with its own log, and reads the models that other frameworks report."""

import contextlib
import json
import os
import signal
import subprocess
from collections.abc import Sequence
from pathlib import Path

from bench import isolation
from bench.peers.contender import ModelRecord
from bench.peers.environments import REPOSITORY

MODELS_FILE = "models.jsonl"
"""The file to which ``foreign.task.report_model`` appends."""
_TAIL_LINES = 15
_COMMON_ENV = {
    # One thread for each participant, in all libraries that would otherwise use all cores.
    **dict.fromkeys(("OMP_NUM_THREADS", "MKL_NUM_THREADS", "OPENBLAS_NUM_THREADS"), "1"),
    # No telemetry: the namespace has no network, and waiting for it would cost time.
    "FLWR_TELEMETRY_ENABLED": "0",
    "FLWR_DISABLE_UPDATE_CHECK": "1",
    "PYTHONUNBUFFERED": "1",
}


class Programs:
    """The processes of one run. ``shards`` is the directory with the data for ``foreign.task``, if they use it."""

    def __init__(self, directory: Path, shards: Path | None = None) -> None:
        self.directory = directory
        self._shards = shards
        self._running: dict[str, subprocess.Popen[bytes]] = {}
        self._killed: set[str] = set()

    def start(self, name: str, *command: str, **environment: str) -> None:
        """Start a program in the run's directory, and write its log there."""
        variables = {
            **os.environ,
            **_COMMON_ENV,
            "PYTHONPATH": str(REPOSITORY),
            "HOME": str(self.directory),
            "P2PFL_BENCH_SHARDS": str(self._shards or ""),
            "P2PFL_BENCH_MODELS": str(self.directory / MODELS_FILE),
            **environment,
        }
        with self._log_path(name).open("ab") as log:
            self._running[name] = subprocess.Popen(
                command, cwd=self.directory, env=variables, stdin=subprocess.DEVNULL, stdout=log, stderr=log
            )
        self._killed.discard(name)

    def run(self, name: str, *command: str, **environment: str) -> None:
        """Run a program to completion."""
        self.start(name, *command, **environment)
        self._running[name].wait()
        if self._running[name].returncode == 0:
            del self._running[name]

    def kill(self, name: str) -> None:
        """Kill a program with SIGKILL."""
        self._killed.add(name)
        self._running[name].send_signal(signal.SIGKILL)
        self._running[name].wait()

    def pid(self, name: str) -> int:
        """Return a program's process ID."""
        return self._running[name].pid

    def alive(self) -> list[str]:
        """Return the names of the running programs."""
        return [name for name, program in self._running.items() if program.poll() is None]

    def failure(self) -> str:
        """Return the exit code and log tail of a program that failed without being killed; empty if none did."""
        for name, program in self._running.items():
            if name not in self._killed and program.poll() not in (None, 0):
                return f"{name} exited with code {program.returncode}:\n{self.log_tail(name)}"
        return ""

    def models(self) -> Sequence[ModelRecord]:
        """Return the global models that the programs have reported, in order."""
        with contextlib.suppress(FileNotFoundError):
            content = (self.directory / MODELS_FILE).read_text()
            return [
                ModelRecord(**json.loads(line)) for line in content.splitlines(keepends=True) if line.endswith("\n")
            ]
        return []

    def log_tail(self, name: str) -> str:
        """Return the tail of a program's log."""
        return "\n".join(self._log_path(name).read_text(errors="replace").splitlines()[-_TAIL_LINES:])

    def kill_all(self) -> None:
        """Kill all programs and their child processes."""
        isolation.kill_other_processes()
        for program in self._running.values():
            program.wait()

    def _log_path(self, name: str) -> Path:
        return self.directory / f"{name}.log"
