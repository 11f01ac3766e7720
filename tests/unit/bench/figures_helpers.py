"""What ``test_figures.py`` shares with other tests."""

from bench.isolation import MemoryUsage
from bench.peers.contender import ModelRecord
from bench.peers.measure import RunResult


def models(*seconds: float, accuracies: tuple[float, ...] = ()) -> tuple[ModelRecord, ...]:
    """Return models committed at these times. Those beyond ``accuracies`` are not evaluated."""
    padded = [*accuracies, *[None] * (len(seconds) - len(accuracies))]
    return tuple(ModelRecord(round_, at, padded[round_]) for round_, at in enumerate(seconds))


def run(*seconds: float, accuracies: tuple[float, ...] = (), pss: float = 100.0, sent: float = 2e6) -> RunResult:
    """Return a run with models at these times."""
    return RunResult(models(*seconds, accuracies=accuracies), 5.0, MemoryUsage(pss, 2 * pss), sent, (1.0, 2.0))
