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
from tests.virtual.observer import Delivered

SLOTS = 40
"""Number of equal-frequency bins for arrival times."""

_WORST: tuple[float, tuple[NodeName, ...]] = (-math.inf, ())


class CuriousLeader:
    """Estimates ``P(deliverer | author)`` and ``P(time | author)`` by counting.

    Args:
        use_last_hop, use_timing: the features available to the attacker.
    """

    def __init__(self, known: Sequence[Delivered], *, sees_deliverers: bool = True, sees_times: bool = True) -> None:
        self._sees_deliverers = sees_deliverers
        self._sees_times = sees_times
        times = sorted(delivered.since_s for delivered in known)
        self._edges = [times[len(times) * slot // SLOTS] for slot in range(1, SLOTS)]
        self._deliverers = _Learnt((seen.author, seen.deliverer) for seen in known)
        self._slots = _Learnt((seen.author, self._slot(seen)) for seen in known)

    def success(self, updates: Sequence[Delivered]) -> float:
        """Return the fraction of updates whose author is guessed correctly."""
        right = 0
        ordered = sorted(updates, key=lambda delivered: (delivered.round, delivered.leader, delivered.since_s))
        for _, same in groupby(ordered, key=lambda delivered: (delivered.round, delivered.leader)):
            together = list(same)
            # Shuffle, so that tie-breaking is independent of the order of the envelopes.
            authors = sorted({delivered.author for delivered in together})
            Random(together[0].round).shuffle(authors)
            guesses = self._assign(together, authors)
            right += sum(guess == delivered.author for guess, delivered in zip(guesses, together, strict=True))
        return right / len(updates)

    def _assign(self, together: list[Delivered], authors: list[NodeName]) -> tuple[NodeName, ...]:
        """Return the most likely one-to-one assignment of authors to updates (dynamic programming over subsets)."""
        best: dict[int, tuple[float, tuple[NodeName, ...]]] = {0: (0.0, ())}
        for delivered in together:
            following: dict[int, tuple[float, tuple[NodeName, ...]]] = {}
            scores = [(1 << number, author, self._score(delivered, author)) for number, author in enumerate(authors)]
            for taken, (score, guesses) in best.items():
                for bit, author, gain in scores:
                    if not taken & bit and score + gain > following.get(taken | bit, _WORST)[0]:
                        following[taken | bit] = (score + gain, (*guesses, author))
            best = following
        return next(iter(best.values()))[1]

    def _score(self, delivered: Delivered, author: NodeName) -> float:
        score = 0.0
        if self._sees_deliverers:
            score += self._deliverers.log_share(author, delivered.deliverer)
        if self._sees_times:
            score += self._slots.log_share(author, self._slot(delivered))
        return score

    def _slot(self, delivered: Delivered) -> int:
        return bisect_right(self._edges, delivered.since_s)


class _Learnt:
    """Frequency of each observed value, per author."""

    def __init__(self, seen: Iterable[tuple[NodeName, object]]) -> None:
        self._counts: dict[NodeName, Counter[object]] = defaultdict(Counter)
        for author, value in seen:
            self._counts[author][value] += 1
        self._totals = {author: counts.total() for author, counts in self._counts.items()}

    def log_share(self, author: NodeName, value: object) -> float:
        """Return the log-probability of a value, with additive smoothing so that unseen values stay finite."""
        counts = self._counts[author]
        return math.log((counts[value] + 0.5) / (self._totals.get(author, 0) + 0.5 * max(1, len(counts))))
