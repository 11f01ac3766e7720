"""Measures a run of a contender, and a run in which its aggregator is killed."""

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
        started_s: seconds from the start of the processes to the first round.
        memory: the peak of all processes together, from the first round on.
        bytes_a_round: on the loopback; 0 for contenders without a network.
        load: the machine's load, before and after.
    """

    models: tuple[Model, ...]
    started_s: float
    memory: isolation.Usage
    bytes_a_round: float
    load: tuple[float, float]


@dataclass(frozen=True, slots=True)
class Recovery:
    """The events after the aggregator was killed.

    Attributes:
        killed: what the killed process was.
        next_model_s: seconds from the kill to the next global model; None if none came.
        waited_s: how long the benchmark waited for it.
        left: which processes still ran then.
        revived: how the killed process was started again; empty if it was not.
        then: the round of the first trained model after that; None if none came.
    """

    killed: str
    next_model_s: float | None
    waited_s: float
    left: str
    revived: str = ""
    then: int | None = None


@dataclass
class _Counted:
    """The loopback's counter when each model was first seen."""

    bytes_at: list[int] = field(default_factory=list)

    def see(self, models: Sequence[Model]) -> None:
        self.bytes_at += [isolation.loopback_bytes()] * (len(models) - len(self.bytes_at))

    def a_round(self) -> float:
        """Return the bytes of a round, without the first round, which may include traffic of the start."""
        return (self.bytes_at[-1] - self.bytes_at[1]) / (len(self.bytes_at) - 2)


def measure(contender: Contender, job: Job) -> Samples:
    """Run the job's rounds. Raises OperatorError if they don't come in time."""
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
    """Kill the aggregator in the middle of a round, and measure. The job must have more rounds than are needed."""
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
    """Wait until there are ``count`` models. Raises OperatorError if the run fails, or after a timeout."""
    end = time.monotonic() + within_s
    while time.monotonic() < end:
        models = team.models()
        see(models)
        if len(models) >= count:
            return models
        if trouble := team.trouble():
            raise OperatorError(trouble)
        time.sleep(POLL_S)
    raise OperatorError(f"model {count - 1} did not come within {within_s:.0f} s")


def wait_until_judged(team: Team, number: int, within_s: float = ROUND_WITHIN_S) -> Sequence[Model]:
    """Wait until a model is judged, which may take another round; return the models."""
    end = time.monotonic() + within_s
    while time.monotonic() < end:
        if (models := team.models())[number].accuracy is not None:
            return models
        if trouble := team.trouble():
            raise OperatorError(trouble)
        time.sleep(POLL_S)
    raise OperatorError(f"model {number} was not judged within {within_s:.0f} s")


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
