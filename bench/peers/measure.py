"""Measures a framework's normal run, and its recovery after the aggregator is killed."""

import sys
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

from appliance.common.errors import OperatorError
from bench import isolation
from bench.peers.contender import Framework, ModelRecord, Run, RunConfig

POLL_INTERVAL_S = 0.2
STARTUP_TIMEOUT_S = 600.0
ROUND_TIMEOUT_S = 300.0
KILLED_IN_ROUND = 3


@dataclass(frozen=True, slots=True)
class RunResult:
    """The measurements of one run.

    Attributes:
        models: all global models, oldest first.
        started_s: the startup time, from launching the processes to the first round.
        memory: the peak of all processes together, from the first round on.
        bytes_a_round: loopback traffic per round; 0 for the baseline, which uses no network.
        load: the load average before and after the run.
    """

    models: tuple[ModelRecord, ...]
    started_s: float
    memory: isolation.MemoryUsage
    bytes_a_round: float
    load: tuple[float, float]


@dataclass(frozen=True, slots=True)
class Recovery:
    """The outcome of killing the aggregator.

    Attributes:
        killed: a description of the killed process.
        next_model_s: seconds from the kill to the next global model; None on timeout.
        waited_s: the time that the benchmark waited for that model.
        left: a description of the processes that were still running afterwards.
        revived: a description of the restart; empty if the process was not restarted.
        then: the round of the first trained model after the restart; None if there was none.
    """

    killed: str
    next_model_s: float | None
    waited_s: float
    left: str
    revived: str = ""
    then: int | None = None


@dataclass
class _TrafficCounter:
    """The loopback byte counter at the time when each model was first observed."""

    bytes_at: list[int] = field(default_factory=list)

    def observe(self, models: Sequence[ModelRecord]) -> None:
        self.bytes_at += [isolation.loopback_bytes()] * (len(models) - len(self.bytes_at))

    def bytes_per_round(self) -> float:
        """Return the mean bytes per round, excluding the first round, which may include startup traffic."""
        return (self.bytes_at[-1] - self.bytes_at[1]) / (len(self.bytes_at) - 2)


def measure(framework: Framework, job: RunConfig) -> RunResult:
    """Run the job's rounds and measure them. Raises OperatorError on failure or timeout."""
    load_before, start, traffic = isolation.load_average(), time.monotonic(), _TrafficCounter()
    with framework.running(job) as run:
        _wait_for_models(run, 1, STARTUP_TIMEOUT_S, traffic.observe)
        startup_s = time.monotonic() - start
        with isolation.MemoryMonitor() as memory:
            for round_number in range(1, job.rounds + 1):
                models = _wait_for_models(run, round_number + 1, ROUND_TIMEOUT_S, traffic.observe)
                _log(f"{framework.key}: round {round_number} of {job.rounds}")
        models = wait_until_evaluated(run, job.rounds)
        _log(f"{framework.key}: {models[job.rounds].accuracy or 0:.2%}")
    return RunResult(
        tuple(models[: job.rounds + 1]),
        startup_s,
        memory.peak,
        traffic.bytes_per_round(),
        (load_before, isolation.load_average()),
    )


def measure_recovery(framework: Framework, job: RunConfig) -> Recovery:
    """Kill the aggregator in mid-round and measure the recovery. The job needs enough rounds to outlast it."""
    with framework.running(job) as run:
        _wait_for_models(run, 1, STARTUP_TIMEOUT_S)
        models = _wait_for_models(run, KILLED_IN_ROUND, ROUND_TIMEOUT_S * KILLED_IN_ROUND)
        time.sleep((models[-1].at - models[-2].at) / 2)
        model_count, killed_at = len(run.models()), time.monotonic()
        killed = run.kill_aggregator()
        _log(f"{framework.key}: killed {killed} in round {model_count}")
        model = _next_model(run, model_count, framework.recovery_timeout_s)
        waited, survivors = time.monotonic() - killed_at, run.describe_survivors()
        if model is not None:
            return Recovery(killed, model.at - killed_at, waited, survivors)
        restarted = run.restart_aggregator()
        after_restart = _next_model(run, model_count, framework.recovery_timeout_s) if restarted else None
        return Recovery(killed, None, waited, survivors, restarted, after_restart.round if after_restart else None)


def _wait_for_models(
    run: Run, count: int, timeout_s: float, on_poll: Callable[[Sequence[ModelRecord]], None] = lambda _: None
) -> Sequence[ModelRecord]:
    """Wait until there are ``count`` models. Raises OperatorError on failure or timeout."""
    deadline = time.monotonic() + timeout_s
    while time.monotonic() < deadline:
        models = run.models()
        on_poll(models)
        if len(models) >= count:
            return models
        if failure := run.failure():
            raise OperatorError(failure)
        time.sleep(POLL_INTERVAL_S)
    raise OperatorError(f"model {count - 1} was not produced within {timeout_s:.0f} s")


def wait_until_evaluated(run: Run, round_number: int, timeout_s: float = ROUND_TIMEOUT_S) -> Sequence[ModelRecord]:
    """Wait until a model has been evaluated, which may take another round; return all models."""
    deadline = time.monotonic() + timeout_s
    while time.monotonic() < deadline:
        if (models := run.models())[round_number].accuracy is not None:
            return models
        if failure := run.failure():
            raise OperatorError(failure)
        time.sleep(POLL_INTERVAL_S)
    raise OperatorError(f"model {round_number} was not evaluated within {timeout_s:.0f} s")


def _next_model(run: Run, model_count: int, timeout_s: float) -> ModelRecord | None:
    deadline = time.monotonic() + timeout_s
    while time.monotonic() < deadline:
        # A restarted server begins with a new initial model, round 0, which is not progress.
        if trained := [model for model in run.models()[model_count:] if model.round > 0]:
            return trained[0]
        time.sleep(POLL_INTERVAL_S)
    return None


def _log(line: str) -> None:
    print(line, file=sys.stderr, flush=True)
