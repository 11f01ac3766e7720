"""The checks that run against each mutant, each in its own process."""

import contextlib
import os
import re
import signal
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path

PYTEST = ("pytest", "-q", "-x", "-p", "no:cacheprovider", "--timeout", "60")
_SIMULATORS = {"simulator": ("chaos", 1), "byzantine": ("byzantine", 10)}
"""Each simulator's module, and the relative cost of one seed."""

_TIMEOUT_PER_SEED_S = 0.2
_BASE_TIMEOUT_S = 180.0
_MEMORY_KIB = 4 * 2**20


@dataclass(frozen=True, slots=True)
class Caught:
    """The failure of a check.

    Attributes:
        by: ``simulator``, ``byzantine`` (the simulator with Byzantine members), or the test directory.
        how: the seed and the violated invariant, or the test's name.
    """

    by: str
    how: str


def checks_for(file: str) -> tuple[str, ...]:
    """Return the checks for a mutated file, those most likely to fail quickly first."""
    if file.startswith("appliance/cluster/raft/") or file == "appliance/common/quorum.py":
        return ("tests/unit/cluster/raft", *_SIMULATORS)
    _, package, part, *_ = file.split("/")
    if package == "federation":
        return ("tests/simulated/scenarios", "tests/unit/federation", "tests/unit/node")
    return (f"tests/unit/cluster/{part}" if package == "cluster" else f"tests/unit/{package}",)


class Checks:
    """Runs checks on copies of the code, and kills the processes that it started."""

    def __init__(self, seeds: int) -> None:
        self._seeds = seeds
        self._running: set[int] = set()
        self._stopped = False

    def run(self, check: str, root: Path) -> Caught | None:
        """Run one check on the copy under ``root``; return None if it passes."""
        if self._stopped:
            return None
        command = (sys.executable, "-m", *(self._simulator(check) if check in _SIMULATORS else (*PYTEST, check)))
        limit = _BASE_TIMEOUT_S + _TIMEOUT_PER_SEED_S * self._seeds
        process = subprocess.Popen(
            # A mutant with unbounded memory growth must not exhaust the machine.
            ("/bin/sh", "-c", f'ulimit -v {_MEMORY_KIB}; exec "$@"', "sh", *command),
            cwd=root,
            env={**os.environ, "PYTHONDONTWRITEBYTECODE": "1"},
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            start_new_session=True,
        )
        self._running.add(process.pid)
        try:
            output, _ = process.communicate(timeout=limit)
        except subprocess.TimeoutExpired:
            return Caught(check, f"timed out after {limit:.0f} s")
        finally:
            _kill_group(process.pid)  # the simulator has child processes
            process.wait()
            self._running.discard(process.pid)
        if process.returncode == 0:
            return None
        return Caught(check, _summarize_simulator(output) if check in _SIMULATORS else _summarize_pytest(output))

    def _simulator(self, check: str) -> tuple[str, ...]:
        name, cost = _SIMULATORS[check]
        return f"tests.simulated.raft.{name}", "--seeds", str(max(1, self._seeds // cost))

    def stop(self) -> None:
        """Kill the running checks, and start no more."""
        self._stopped = True
        for group in list(self._running):
            _kill_group(group)


def _kill_group(group: int) -> None:
    with contextlib.suppress(ProcessLookupError):
        os.killpg(group, signal.SIGKILL)


def _summarize_simulator(output: str) -> str:
    """Return the seed and the error message from a failed simulator's output."""
    seed = re.search(r"--seed (\d+)\s*$", output)
    lines = [line for line in output.splitlines() if line and not re.fullmatch(r"\d+ of \d+ seeds hold", line)]
    if seed is None:
        return (lines or ["no output"])[-1]
    return f"seed {seed[1]}: {lines[0]}"


def _summarize_pytest(output: str) -> str:
    """Return the name of the first test that failed."""
    name = re.search(r"^(?:FAILED|ERROR) \S+?([^/\s]+?)(?: - .*)?$", output, re.MULTILINE)
    return output.strip().splitlines()[-1] if name is None else name[1]
