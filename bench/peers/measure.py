"""Measures a framework's normal run, and its recovery after the aggregator is killed."""

import sys
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

from appliance.common.errors import OperatorError
from bench import isolation
from bench.peers.contender import Contender, Job, Model, Team

POLL_S = 0.2
BEGINS_WITHIN_S = 600.0
ROUND_WITHIN_S = 300.0
KILLED_IN_ROUND = 3


@dataclass(frozen=True, slots=True)
class Samples:
    """The measurements of one run.

    Attributes:
        models: all global models, oldest first.
        started_s: the startup time, from launching the processes to the first round.
        memory: the peak of all processes together, from the first round on.
        bytes_a_round: loopback traffic per round; 0 for the baseline, which uses no network.
        load: the load average before and after the run.
    """

    models: tuple[Model, ...]
    started_s: float
    memory: isolation.Usage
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
class _Counted:
    """The loopback byte counter at the time when each model was first observed."""

    bytes_at: list[int] = field(default_factory=list)

    def see(self, models: Sequence[Model]) -> None:
        self.bytes_at += [isolation.loopback_bytes()] * (len(models) - len(self.bytes_at))

    def a_round(self) -> float:
        """Return the mean bytes per round, excluding the first round, which may include startup traffic."""
        return (self.bytes_at[-1] - self.bytes_at[1]) / (len(self.bytes_at) - 2)


def measure(contender: Contender, job: Job) -> Samples:
    """Run the job's rounds and measure them. Raises OperatorError on failure or timeout."""
    before, began, counted = isolation.load(), time.monotonic(), _Counted()
    with contender.running(job) as team:
        _wait_for(team, 1, BEGINS_WITHIN_S, counted.see)
        started = time.monotonic() - began
        with isolation.MemoryWatch() as memory:
            for number in range(1, job.rounds + 1):
                models = _wait_for(team, number + 1, ROUND_WITHIN_S, counted.see)
                _say(f"{contender.key}: round {number} of {job.rounds}")
        models = wait_until_judged(team, job.rounds)
        _say(f"{contender.key}: {models[job.rounds].accuracy or 0:.2%}")
    return Samples(tuple(models[: job.rounds + 1]), started, memory.peak, counted.a_round(), (before, isolation.load()))


def kill(contender: Contender, job: Job) -> Recovery:
    """Kill the aggregator in mid-round and measure the recovery. The job needs enough rounds to outlast it."""
    with contender.running(job) as team:
        _wait_for(team, 1, BEGINS_WITHIN_S)
        models = _wait_for(team, KILLED_IN_ROUND, ROUND_WITHIN_S * KILLED_IN_ROUND)
        time.sleep((models[-1].at - models[-2].at) / 2)
        known, killed_at = len(team.models()), time.monotonic()
        killed = team.kill_aggregator()
        _say(f"{contender.key}: killed {killed} in round {known}")
        model = _next_model(team, known, contender.patience_s)
        waited, left = time.monotonic() - killed_at, team.left()
        if model is not None:
            return Recovery(killed, model.at - killed_at, waited, left)
        revived = team.revive()
        then = _next_model(team, known, contender.patience_s) if revived else None
        return Recovery(killed, None, waited, left, revived, then.round if then else None)


def _wait_for(
    team: Team, count: int, within_s: float, see: Callable[[Sequence[Model]], None] = lambda _: None
) -> Sequence[Model]:
    """Wait until there are ``count`` models. Raises OperatorError on failure or timeout."""
    end = time.monotonic() + within_s
    while time.monotonic() < end:
        models = team.models()
        see(models)
        if len(models) >= count:
            return models
        if trouble := team.trouble():
            raise OperatorError(trouble)
        time.sleep(POLL_S)
    raise OperatorError(f"model {count - 1} was not produced within {within_s:.0f} s")


def wait_until_judged(team: Team, number: int, within_s: float = ROUND_WITHIN_S) -> Sequence[Model]:
    """Wait until a model has been evaluated, which may take another round; return all models."""
    end = time.monotonic() + within_s
    while time.monotonic() < end:
        if (models := team.models())[number].accuracy is not None:
            return models
        if trouble := team.trouble():
            raise OperatorError(trouble)
        time.sleep(POLL_S)
    raise OperatorError(f"model {number} was not evaluated within {within_s:.0f} s")


def _next_model(team: Team, known: int, within_s: float) -> Model | None:
    end = time.monotonic() + within_s
    while time.monotonic() < end:
        # A restarted server begins with a new initial model, round 0, which is not progress.
        if trained := [model for model in team.models()[known:] if model.round > 0]:
            return trained[0]
        time.sleep(POLL_S)
    return None


def _say(line: str) -> None:
    print(line, file=sys.stderr, flush=True)
