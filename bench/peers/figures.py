"""Summary statistics over the runs of one framework. No I/O."""

import itertools
import statistics
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from bench.peers.contender import ModelRecord
from bench.peers.measure import RunResult

WARM_UP_ROUNDS = 1
TARGET_ACCURACIES = (0.9604, 0.97)
"""Target accuracies: that of the paper's aggregated model (Table I), and one that takes a few more rounds."""


@dataclass(frozen=True, slots=True)
class Summary:
    """Summary statistics over all runs of one framework.

    Attributes:
        round_s: the median round time, over the rounds of all runs.
        fastest_s: the shortest round time.
        rounds: the number of rounds behind these two values.
        goals_s: the median time to reach each of ``TARGET_ACCURACIES``; None if any run did not reach it.
        accuracy: the median final accuracy.
        started_s, pss_mb, rss_mb, mb_a_round: the medians of startup time, peak memory and traffic per round.
    """

    round_s: float
    fastest_s: float
    rounds: int
    goals_s: tuple[float | None, ...]
    accuracy: float
    started_s: float
    pss_mb: float
    rss_mb: float
    mb_a_round: float


def summarize(runs: Sequence[RunResult]) -> Summary:
    """Summarize one or more runs of at least two rounds each."""
    rounds = [seconds for run in runs for seconds in round_durations(run.models)[WARM_UP_ROUNDS:]]
    return Summary(
        round_s=statistics.median(rounds),
        fastest_s=min(rounds),
        rounds=len(rounds),
        goals_s=tuple(
            _median_if_complete(time_to_accuracy(run.models, target) for run in runs) for target in TARGET_ACCURACIES
        ),
        accuracy=statistics.median(run.models[-1].accuracy or 0.0 for run in runs),
        started_s=statistics.median(run.started_s for run in runs),
        pss_mb=statistics.median(run.memory.pss for run in runs),
        rss_mb=statistics.median(run.memory.rss for run in runs),
        mb_a_round=statistics.median(run.bytes_a_round for run in runs) / 1e6,
    )


def round_durations(models: Sequence[ModelRecord]) -> list[float]:
    """Return the seconds from each model to the next."""
    return [later.at - earlier.at for earlier, later in itertools.pairwise(models)]


def time_to_accuracy(models: Sequence[ModelRecord], accuracy: float) -> float | None:
    """Return the seconds from the initial model to the first that reaches ``accuracy``; None if none does."""
    reached_at = (model.at for model in models if model.accuracy is not None and model.accuracy >= accuracy)
    first = next(reached_at, None)
    return None if first is None else first - models[0].at


def _median_if_complete(values: Iterable[float | None]) -> float | None:
    all_values = list(values)
    present = [value for value in all_values if value is not None]
    return statistics.median(present) if len(present) == len(all_values) else None
