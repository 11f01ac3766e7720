"""Multi-Krum (Blanchard et al. 2017, "Machine Learning with Adversaries: Byzantine Tolerant Gradient Descent").

Let n be the number of updates, of which at most f are Byzantine.

An update's score is the sum of its squared distances to its n - f - 2 nearest neighbours. Krum selects the update with
the lowest score, and Multi-Krum averages the m best. We use m = n - f - 2, which is as robust as m = 1 (Damaskinos et
al. 2019, "AggregaThor") and does not discard the training of all other sites. It requires n >= 2f + 3.

Sample counts are ignored. The cost is quadratic in the number of updates.
"""

import math
from collections.abc import Sequence

from appliance.aggregation.lazy_arrays import Weights
from appliance.aggregation.serialization import Arrays
from appliance.aggregation.strategies.fedavg import FedAvg
from appliance.aggregation.strategies.strategy import UpdateBuffer, squared_distances
from appliance.aggregation.strategies.trimmed_mean import median_of_counters
from appliance.protocol.model_metadata import ModelLayout


class Krum(UpdateBuffer):
    """The mean of the n - f - 2 updates with the lowest Krum scores."""

    def __init__(self, layout: ModelLayout, attackers: int) -> None:
        """``attackers`` is f, the number of Byzantine updates to tolerate. At least 2f + 3 updates are required."""
        super().__init__(layout, min_updates=2 * attackers + 3)
        self._attackers = attackers

    def result(self) -> Arrays:
        """See ``Strategy.result``."""
        updates = self.sorted_by_digest()
        models = [update.weights for update in updates]
        keep = len(updates) - self._attackers - 2
        scores = _krum_scores(models, self.layout, neighbours=keep)

        # The sort is stable, so ties are broken by the updates' digests.
        ranking = sorted(range(len(models)), key=lambda index: scores[index])
        mean = FedAvg(self.layout)
        for index in ranking[:keep]:
            mean.add(models[index], samples=1)
        return mean.result() | median_of_counters(updates, self.layout)


def _krum_scores(models: Sequence[Weights], layout: ModelLayout, neighbours: int) -> list[float]:
    """Return the sum of each model's squared distances to its ``neighbours`` nearest models."""
    squares_by_model: list[list[float]] = [[] for _ in models]
    for (i, j), square in squared_distances(models, layout).items():
        squares_by_model[i].append(square)
        squares_by_model[j].append(square)

    scores = []
    for squares in squares_by_model:
        nearest = sorted(squares)[:neighbours]
        scores.append(math.fsum(nearest))
    return scores
