"""The baseline: the same shards trained with plain PyTorch in two processes, without network, encryption or fsync."""

import json
import queue
import subprocess
import sys
import threading
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from typing import Any

from bench import isolation
from bench.peers.contender import PARTICIPANTS, ModelRecord, RunConfig
from bench.peers.environments import REPOSITORY
from bench.peers.foreign.bare_worker import load_weights, save_weights
from bench.peers.foreign.task import mean

WORKERS = 2


class Baseline:
    """Plain PyTorch, without a federated learning framework."""

    key = "floor"
    title = f"plain PyTorch, {WORKERS} processes"
    has_aggregator = False
    recovery_timeout_s = 0.0

    def prepare(self) -> None:
        """Do nothing: PyTorch is already installed as a dependency of p2pfl-node."""

    @contextmanager
    def running(self, job: RunConfig) -> Iterator["BaselineRun"]:
        """Start the workers and train."""
        with isolation.kill_processes_on_exit():
            workers = [Worker(job) for _ in range(WORKERS)]
            run = BaselineRun(job, workers)
            run.start()
            yield run


class Worker:
    """A process that trains shards on request."""

    def __init__(self, job: RunConfig) -> None:
        command = [sys.executable, "-m", "bench.peers.foreign.bare_worker", str(job.directory)]
        environment = {"PYTHONPATH": str(REPOSITORY), "P2PFL_BENCH_SHARDS": str(job.shards), "OMP_NUM_THREADS": "1"}
        self._process = subprocess.Popen(
            command, env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
        )
        self.read_response()

    def request(self, message: dict[str, object]) -> Any:
        """Send a request and return the response."""
        assert self._process.stdin is not None
        self._process.stdin.write(json.dumps(message) + "\n")
        self._process.stdin.flush()
        return self.read_response()

    def read_response(self) -> Any:
        """Read the next response."""
        assert self._process.stdout is not None
        line = self._process.stdout.readline()
        if not line:
            raise RuntimeError(f"a worker exited with code {self._process.wait()}")
        return json.loads(line)


class BaselineRun:
    """Runs the rounds. Only training is timed: the clock stops during averaging and evaluation."""

    def __init__(self, job: RunConfig, workers: Sequence[Worker]) -> None:
        self._job = job
        self._workers = workers
        self._models: list[ModelRecord] = []
        self._error = ""

    def start(self) -> None:
        """Train in the background."""
        threading.Thread(target=self._train, name="floor", daemon=True).start()

    def models(self) -> Sequence[ModelRecord]:
        """Return the global models so far."""
        return list(self._models)

    def failure(self) -> str:
        """Return the error that stopped training; empty if there was none."""
        return self._error

    def kill_aggregator(self) -> str:
        """Raise NotImplementedError: the baseline has no aggregator."""
        raise NotImplementedError

    describe_survivors = restart_aggregator = kill_aggregator

    def _train(self) -> None:
        try:
            directory = self._job.directory
            (directory / "fresh.npz").rename(directory / "base.npz")
            clock = 0.0
            self._models.append(ModelRecord(0, clock, self._evaluate()))
            for round_number in range(1, self._job.rounds + 1):
                clock += self._train_round(round_number)
                save_weights(
                    directory / "base.npz",
                    mean([load_weights(directory / f"{shard}.npz") for shard in range(PARTICIPANTS)]),
                )
                self._models.append(ModelRecord(round_number, clock, self._evaluate()))
        except Exception as error:
            self._error = str(error)

    def _train_round(self, round_number: int) -> float:
        """Train each shard once; return the elapsed seconds."""
        shards: queue.SimpleQueue[int] = queue.SimpleQueue()
        for shard in range(PARTICIPANTS):
            shards.put(shard)

        def work(worker: Worker) -> None:
            while True:
                try:
                    shard = shards.get_nowait()
                except queue.Empty:
                    return
                worker.request({"shard": shard, "round": round_number})

        start = time.perf_counter()
        with ThreadPoolExecutor(WORKERS) as pool:
            list(pool.map(work, self._workers))
        return time.perf_counter() - start

    def _evaluate(self) -> float:
        return float(self._workers[0].request({"judge": True})["accuracy"])
