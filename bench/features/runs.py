"""Runs the cases against three real nodes on the loopback interface, and measures each action."""

import compileall
import contextlib
import json
import os
import re
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

from appliance.common.errors import OperatorError
from appliance.demo.cluster_checks import wait_until
from bench import usage
from bench.features.cases import Action, Call, Command, Program
from bench.features.inputs import SITES
from bench.releases import Release
from tests.ports import free_ports

TIMEOUT_S = 900.0
_POLL_INTERVAL_S = 0.01
_LAUNCHER = """\
import os, sys, time
began_at = time.time()
_, status, used = os.wait4(os.posix_spawn(sys.argv[2], sys.argv[2:], os.environ), 0)
with open(sys.argv[1], "w") as file:
    print([began_at, time.time(), used.ru_utime + used.ru_stime, used.ru_maxrss], file=file)
sys.exit(bool(status))
"""
"""A small parent for each action, because a process's peak memory includes its parent's."""
_NOTEBOOK = """\
import json, os, sys, time
from bench.usage import cpu_seconds
{setup}
pids = os.getpid(), int(sys.argv[1])
began_at, cpu_s = time.monotonic(), sum(map(cpu_seconds, pids))
calls = 0
while calls < {repeats} or time.monotonic() - began_at < 0.5:
    {statement}
    calls += 1
elapsed_s = time.monotonic() - began_at
print(json.dumps([elapsed_s / calls, (sum(map(cpu_seconds, pids)) - cpu_s) / calls]))
"""


class Cost(NamedTuple):
    """Elapsed time, the CPU time of the action and of all nodes, and the memory of the action's largest process."""

    elapsed_s: float
    cpu_s: float
    mb: float


class Workbench:
    """A directory with the inputs, and with the nodes of a release."""

    def __init__(self, directory: Path, release: Release) -> None:
        self._directory = directory
        self._release = release
        self._log = directory / "action.log"
        self._configs = [directory / f"cluster/node{site}/node.toml" for site in range(SITES)]
        self._nodes_pid = 0
        self._environment = os.environ | {
            "PYTHONPATH": release.python_path,
            "P2PFL_CONFIG": str(self._configs[0]),
            "OMP_NUM_THREADS": "1",
            "OPENBLAS_NUM_THREADS": "1",
        }
        self._environment.pop("PYTHONDONTWRITEBYTECODE", None)  # an installation has compiled modules

    @contextlib.contextmanager
    def running_nodes(self) -> Iterator[None]:
        compileall.compile_dir(Path(self._release.python_path or self._directory, "appliance"), quiet=2)
        init = Command(f"init cluster --nodes {SITES} --accept-code --base-port {free_ports(10 * SITES)}")
        self._run(self._words(init), until="")
        for site, file in enumerate(self._configs):
            text = re.sub(r"(?m)^first = .*\n", "", file.read_text())
            text += f'\n[data.table]\nsource = "table"\npath = "{self._directory}/site{site}.csv"\n'
            text += f'\n[data.images]\nsource = "images"\npath = "{self._directory}/images{site}"\n'
            file.write_text(text)

        log = self._directory / "nodes.log"
        with self._start([*self._release.command, "run", "--all", "cluster"], log) as nodes:
            try:
                wait_until(lambda: " leads term " in log.read_text(), "a leader", TIMEOUT_S)
                self._nodes_pid = nodes.pid
                yield
            finally:
                nodes.terminate()

    def await_idle_nodes(self) -> None:
        """Wait for the work that follows a study, so that it does not count for the next case."""

        def is_idle() -> bool:
            cpu_s = usage.cpu_seconds(self._nodes_pid)
            time.sleep(1.0)
            return usage.cpu_seconds(self._nodes_pid) - cpu_s < 0.08

        wait_until(is_idle, "idle nodes", TIMEOUT_S)

    def measure(self, action: Action) -> Cost:
        """Raises OperatorError if the action fails."""
        if isinstance(action, Call):
            cost = self._run(self._words(action), until="")
            elapsed_s, cpu_s = json.loads(self._log.read_text().splitlines()[-1])
            return Cost(elapsed_s, cpu_s, cost.mb)

        nodes_cpu_s = usage.cpu_seconds(self._nodes_pid)
        cost = self._run(self._words(action), action.until)
        if isinstance(action, Program):
            return cost
        nodes_cpu_s = usage.cpu_seconds(self._nodes_pid) - nodes_cpu_s
        return cost._replace(cpu_s=cost.cpu_s + nodes_cpu_s)

    def _words(self, action: Action) -> list[str]:
        if isinstance(action, Program):
            return [sys.executable, "-c", action.code]
        if isinstance(action, Call):
            code = _NOTEBOOK.format(setup=action.setup, statement=action.statement, repeats=action.repeats)
            return [self._release.python, "-c", code, str(self._nodes_pid)]

        line = action.line.replace("SITES", " ".join(f"--config=cluster/node{site}/node.toml" for site in range(SITES)))
        words = [word.replace("HERE", str(self._directory)) for word in line.split()]
        return [*self._release.command, *words]

    def _start(self, words: Sequence[str], log: Path) -> subprocess.Popen[bytes]:
        with log.open("wb") as file:
            return subprocess.Popen(
                words, cwd=self._directory, env=self._environment, stdin=subprocess.DEVNULL, stdout=file, stderr=file
            )

    def _run(self, words: Sequence[str], until: str) -> Cost:
        report = self._directory / "usage.json"
        process = self._start([sys.executable, "-I", "-c", _LAUNCHER, str(report), *words], self._log)
        if process.wait() != 0:
            raise OperatorError(f"{' '.join(words)} has failed:\n{self._log.read_text()[-2000:]}")

        began_at, ended_at, cpu_s, kibibytes = json.loads(report.read_text())
        if until:
            ended_at = self._await_file(until)
        return Cost(ended_at - began_at, cpu_s, kibibytes * 1024 / 1e6)

    def _await_file(self, name: str) -> float:
        """Return when the file was written."""
        path = self._directory / name
        wait_until(path.exists, name, TIMEOUT_S, _POLL_INTERVAL_S)
        return path.stat().st_mtime
