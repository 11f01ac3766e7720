"""An honest-but-curious aggregator that trains on labelled rounds, then guesses the authors of updates.

The attacker is deliberately strong. It has thousands of updates per member labelled with their author, which no real
aggregator has. It treats the last hop and the arrival time as independent given the author (naive Bayes), and assigns
all updates of a round jointly, since each member sends one. Sizes reveal nothing: all updates have the same length.
"""

import math
from bisect import bisect_right
from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from itertools import groupby
from random import Random

from appliance.common.ids import NodeName
from tests.simulated.virtual.observer import Delivered

NUM_BINS = 40
"""Number of equal-frequency bins for arrival times."""

_WORST: tuple[float, tuple[NodeName, ...]] = (-math.inf, ())


class CuriousAggregator:
    """Estimates ``P(deliverer | author)`` and ``P(time | author)`` by counting."""

    def __init__(self, train_set: Sequence[Delivered]) -> None:
        times = sorted(delivered.since_s for delivered in train_set)
        self._edges = [times[len(times) * index // NUM_BINS] for index in range(1, NUM_BINS)]
        self._deliverers = _FrequencyTable((update.author, update.deliverer) for update in train_set)
        self._time_bins = _FrequencyTable((update.author, self._time_bin(update)) for update in train_set)

    def success_rate(self, updates: Sequence[Delivered]) -> float:
        """Return the fraction of updates whose author is guessed correctly."""
        correct = 0
        ordered = sorted(updates, key=lambda delivered: (delivered.round, delivered.leader, delivered.since_s))
        for _, group in groupby(ordered, key=lambda delivered: (delivered.round, delivered.leader)):
            round_updates = list(group)
            # Shuffle, so that tie-breaking is independent of the order of the envelopes.
            authors = sorted({delivered.author for delivered in round_updates})
            Random(round_updates[0].round).shuffle(authors)
            guesses = self._assign(round_updates, authors)
            correct += sum(guess == delivered.author for guess, delivered in zip(guesses, round_updates, strict=True))
        return correct / len(updates)

    def _assign(self, round_updates: list[Delivered], authors: list[NodeName]) -> tuple[NodeName, ...]:
        """Return the most likely one-to-one assignment of authors to updates (dynamic programming over subsets)."""
        best: dict[int, tuple[float, tuple[NodeName, ...]]] = {0: (0.0, ())}
        for delivered in round_updates:
            next_best: dict[int, tuple[float, tuple[NodeName, ...]]] = {}
            scores = [(1 << number, author, self._score(delivered, author)) for number, author in enumerate(authors)]
            for assigned, (score, guesses) in best.items():
                for bit, author, gain in scores:
                    if not assigned & bit and score + gain > next_best.get(assigned | bit, _WORST)[0]:
                        next_best[assigned | bit] = (score + gain, (*guesses, author))
            best = next_best
        return next(iter(best.values()))[1]

    def _score(self, delivered: Delivered, author: NodeName) -> float:
        last_hop = self._deliverers.log_probability(author, delivered.deliverer)
        timing = self._time_bins.log_probability(author, self._time_bin(delivered))
        return last_hop + timing

    def _time_bin(self, delivered: Delivered) -> int:
        return bisect_right(self._edges, delivered.since_s)


class _FrequencyTable:
    """Frequency of each observed value, per author."""

    def __init__(self, observations: Iterable[tuple[NodeName, object]]) -> None:
        self._counts: dict[NodeName, Counter[object]] = defaultdict(Counter)
        for author, value in observations:
            self._counts[author][value] += 1
        self._totals = {author: counts.total() for author, counts in self._counts.items()}

    def log_probability(self, author: NodeName, value: object) -> float:
        """Return the log-probability of a value, with additive smoothing so that unseen values stay finite."""
        counts = self._counts[author]
        return math.log((counts[value] + 0.5) / (self._totals.get(author, 0) + 0.5 * max(1, len(counts))))
