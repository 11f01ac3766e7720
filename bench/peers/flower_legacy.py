"""Flower's deprecated API: one ``start_server`` and five ``start_client`` calls, each in a long-lived process."""

import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from bench.peers.contender import PARTICIPANTS, ModelRecord, RunConfig
from bench.peers.flower import ENVIRONMENT, VERSION
from bench.peers.programs import Programs

SERVER = "server"
SERVER_STARTUP_S = 4.0
"""The delay before clients start. A client that connects too early loses seconds until its next retry."""


class FlowerLegacy:
    """The legacy server, without TLS."""

    key = "flower-legacy"
    title = f"Flower {VERSION}, start_server"
    has_aggregator = True
    recovery_timeout_s = 60.0

    def prepare(self) -> None:
        """Install Flower."""
        ENVIRONMENT.create()

    @contextmanager
    def running(self, job: RunConfig) -> Iterator["FlowerLegacyRun"]:
        """Start the server and the clients."""
        programs = Programs(job.directory, job.shards)
        try:
            run = FlowerLegacyRun(programs, job.rounds)
            run.start()
            yield run
        finally:
            programs.kill_all()


class FlowerLegacyRun:
    """A server and five clients."""

    def __init__(self, programs: Programs, rounds: int) -> None:
        self._programs = programs
        self._rounds = rounds

    def start(self) -> None:
        """Start all processes."""
        self._start_server()
        time.sleep(SERVER_STARTUP_S)
        for index in range(PARTICIPANTS):
            self._start(f"client{index}", "legacy_client", str(index))

    def models(self) -> Sequence[ModelRecord]:
        """Return the models that the server has reported."""
        return self._programs.models()

    def failure(self) -> str:
        """Return the error of a process that has failed; empty if none has."""
        return self._programs.failure()

    def kill_aggregator(self) -> str:
        """Kill the server."""
        self._programs.kill(SERVER)
        return "the server"

    def describe_survivors(self) -> str:
        """Describe how many clients are still running."""
        clients = [name for name in self._programs.alive() if name.startswith("client")]
        return f"{len(clients)} of {PARTICIPANTS} clients run"

    def restart_aggregator(self) -> str:
        """Restart the server."""
        self._start_server()
        return "the server restarted"

    def _start_server(self) -> None:
        self._start(SERVER, "legacy_server", str(self._rounds))

    def _start(self, name: str, module: str, argument: str) -> None:
        self._programs.start(name, ENVIRONMENT.program("python"), "-m", f"bench.peers.foreign.{module}", argument)
