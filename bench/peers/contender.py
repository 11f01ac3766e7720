"""The interfaces of the compared frameworks and of their runs."""

from collections.abc import Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass
from pathlib import Path
from typing import Protocol

PARTICIPANTS = 5
BATCH_SIZE = 64
LEARNING_RATE = 1e-3


@dataclass(frozen=True, slots=True)
class ModelRecord:
    """A global model of a run.

    Attributes:
        round: the round that produced it; 0 for the initial model.
        at: its completion time in seconds, on the machine's monotonic clock.
        accuracy: test accuracy, from 0 to 1; None if the model hasn't been evaluated.
    """

    round: int
    at: float
    accuracy: float | None


@dataclass(frozen=True, slots=True)
class RunConfig:
    """The parameters of one run.

    Attributes:
        data: the MNIST directory.
        shards: the directory with the same data in the format of ``foreign.task``.
        directory: an empty directory for the run's files.
        rounds: the minimum number of rounds.
    """

    data: Path
    shards: Path
    directory: Path
    rounds: int


class Run(Protocol):
    """The processes of one run."""

    def models(self) -> Sequence[ModelRecord]:
        """Return the global models so far, oldest first."""

    def failure(self) -> str:
        """Return the error that stopped the run, with the tail of a log; empty if there was none."""

    def kill_aggregator(self) -> str:
        """Kill the aggregating process with SIGKILL; return a short description of it."""

    def describe_survivors(self) -> str:
        """Describe briefly which processes survived the kill."""

    def restart_aggregator(self) -> str:
        """Restart the killed process, as an operator would. Return a description; empty if nothing was restarted."""


class Framework(Protocol):
    """One of the compared frameworks.

    Attributes:
        key: its name on the command line and in JSON.
        title: its name in the table.
        has_aggregator: whether it has an aggregating process to kill.
        recovery_timeout_s: the timeout for the next model after the kill.
    """

    key: str
    title: str
    has_aggregator: bool
    recovery_timeout_s: float

    def prepare(self) -> None:
        """Install dependencies before entering the namespaces, which have no network. Raises OperatorError."""

    def running(self, job: RunConfig) -> AbstractContextManager[Run]:
        """Start a run. Its processes are killed when the context exits."""
