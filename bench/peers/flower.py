"""Flower's deployment engine: a SuperLink and five SuperNodes, which start a ServerApp and ClientApps as processes."""

import shutil
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from appliance.common.errors import OperatorError
from bench.peers import foreign
from bench.peers.contender import PARTICIPANTS, ModelRecord, RunConfig
from bench.peers.environments import Environment
from bench.peers.programs import Programs

VERSION = "1.47.0"
ENVIRONMENT = Environment("flower", (f"flwr=={VERSION}", "numpy"), "import flwr.serverapp")
SUPERLINK = "superlink"
SUPERNODES_READY_S = 12.0
"""Flower doesn't report when all SuperNodes are connected. A run waits for them anyway."""
SUPERLINK_TIMEOUT_S = 60.0

PYPROJECT = """
[project]
name = "peers"
version = "1.0.0"
license = "Apache-2.0"
dependencies = []

[tool.flwr.app]
publisher = "bench"

[tool.flwr.app.components]
serverapp = "flower_app.server:app"
clientapp = "flower_app.client:app"

[tool.flwr.app.config]
rounds = {rounds}
"""
CONNECTION = """
[superlink]
default = "bench"

[superlink.bench]
address = "127.0.0.1:8000"
insecure = true
"""


class Flower:
    """Flower deployed as its documentation describes, without TLS."""

    key = "flower"
    title = f"Flower {VERSION}, SuperLink and SuperNodes"
    has_aggregator = True
    recovery_timeout_s = 60.0

    def prepare(self) -> None:
        """Install Flower."""
        ENVIRONMENT.create()

    @contextmanager
    def running(self, job: RunConfig) -> Iterator["FlowerRun"]:
        """Start all processes, and submit the run."""
        programs = Programs(job.directory, job.shards)
        try:
            run = FlowerRun(programs, job)
            run.start()
            yield run
        finally:
            programs.kill_all()


class FlowerRun:
    """A SuperLink, five SuperNodes and their children."""

    def __init__(self, programs: Programs, job: RunConfig) -> None:
        self._programs = programs
        self._job = job
        self._home = {"FLWR_HOME": str(job.directory / "home")}

    def start(self) -> None:
        """Start the SuperLink and the SuperNodes, and submit the app."""
        home, app = self._job.directory / "home", self._job.directory / "app"
        home.mkdir()
        (home / "config.toml").write_text(CONNECTION)
        shutil.copytree(Path(foreign.__file__).parent / "flower_app", app / "flower_app")
        (app / "pyproject.toml").write_text(PYPROJECT.format(rounds=self._job.rounds))
        self._start_superlink()
        for index in range(PARTICIPANTS):
            self._programs.start(
                f"supernode{index}",
                ENVIRONMENT.program("flower-supernode"),
                *("--insecure", "--superlink", "127.0.0.1:8000", "--port", str(9100 + index)),
                *("--node-config", f"partition-id={index}"),
                **self._environment(),
            )
        self._submit(app)

    def models(self) -> Sequence[ModelRecord]:
        """Return the models that the ServerApp has reported."""
        return self._programs.models()

    def failure(self) -> str:
        """Return the error of a process that has failed; empty if none has."""
        return self._programs.failure()

    def kill_aggregator(self) -> str:
        """Kill the SuperLink."""
        self._programs.kill(SUPERLINK)
        return "the SuperLink"

    def describe_survivors(self) -> str:
        """Describe how many SuperNodes are still running."""
        nodes = [name for name in self._programs.alive() if name.startswith("supernode")]
        return f"{len(nodes)} of {PARTICIPANTS} SuperNodes run"

    def restart_aggregator(self) -> str:
        """Restart the SuperLink."""
        self._start_superlink()
        return "the SuperLink restarted"

    def _start_superlink(self) -> None:
        command = (ENVIRONMENT.program("flower-superlink"), "--insecure", "--disable-runtime-dependency-installation")
        self._programs.start(SUPERLINK, *command, **self._environment())

    def _submit(self, app: Path) -> None:
        """Submit the app, retrying until the SuperLink accepts it."""
        deadline = time.monotonic() + SUPERLINK_TIMEOUT_S
        time.sleep(SUPERNODES_READY_S)
        while time.monotonic() < deadline:
            self._programs.run("run", ENVIRONMENT.program("flwr"), "run", str(app), "bench", **self._environment())
            if not self._programs.failure():
                return
            time.sleep(1.0)
        raise OperatorError(f"the SuperLink does not accept the run:\n{self._programs.failure()}")

    def _environment(self) -> dict[str, str]:
        # PATH: the SuperLink starts flower-superexec and other programs by name.
        return {**self._home, "PATH": f"{ENVIRONMENT.directory}/bin:/usr/bin:/bin"}
