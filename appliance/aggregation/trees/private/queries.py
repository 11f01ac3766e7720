"""The sums that the next round of private trees needs from each site. They follow from the base model alone."""

import functools
import math
from dataclasses import dataclass

import numpy as np

from appliance.aggregation.trees.forest import COUNTING_ROUNDS, TREES_PER_ROUND, Floats, Forest
from appliance.aggregation.trees.private.binning import cell_count
from appliance.aggregation.trees.private.random_trees import RandomTree, draw_trees

_CLASSES_FRACTION = 0.3
"""The class counts' fraction of their round's budget."""


@dataclass(frozen=True, slots=True)
class PrivateSums:
    """Views of the parts of one flat array.

    Attributes:
        variance: one value: the variance of the noise, relative to one site's. It depends on no row.
        classes: each class's rows; counted before the first trees.
        counts: the rows in each cell, by feature index.
        leaves: for each tree, [gradient and Hessian, outputs, leaves], multiplied by ``channel_scales``.
    """

    variance: Floats
    classes: Floats
    counts: dict[int, Floats]
    leaves: list[Floats]


class PrivateQuery:
    """All sums of one round. One row changes the classes, each histogram and each tree's sums by a norm of at most 1.

    Attributes:
        trees: the trees that the round adds.
        size: the number of values in an update.
        noise_factors: each value's noise relative to the round's. Divided by these, all sums together have an L2
            sensitivity of 1.
    """

    def __init__(self, forest: Forest) -> None:
        self.trees: list[RandomTree] = []
        self._features: dict[int, int] = {}
        if forest.counting_rounds:
            self._features = _counted_features(forest)
        else:
            self.trees = draw_trees(forest)

        # A round without any noise would repeat its update, which the ledger would not count as another round.
        is_last_or_idle = forest.counting_rounds == 1 or not self._features
        counts_classes = is_last_or_idle and not self.trees and not forest.finished_trees
        class_sums = forest.classes if counts_classes else 0
        self._shapes: list[tuple[int, ...]] = [(1,), (class_sums,)]
        self._shapes += [(cell_count(forest, feature),) for feature in self._features]
        self._shapes += [(2, forest.outputs, tree.leaf_count) for tree in self.trees]
        self.size = sum(map(math.prod, self._shapes))
        self.noise_factors = self._divide_budget()

    def _divide_budget(self) -> Floats:
        factors = np.zeros(self.size)
        parts = self.split(factors)
        for leaves in parts.leaves:
            leaves[:] = math.sqrt(TREES_PER_ROUND)

        remainder = 1.0
        if len(parts.classes):
            parts.classes[:] = 1 / math.sqrt(_CLASSES_FRACTION)
            remainder -= _CLASSES_FRACTION

        total_weight = sum(self._features.values())
        for feature, weight in self._features.items():
            fraction = remainder * weight / total_weight
            parts.counts[feature][:] = 1 / math.sqrt(fraction)
        return factors

    def split(self, values: Floats) -> PrivateSums:
        """Return views of the parts of a flat array of ``size`` values."""
        ends = np.cumsum([math.prod(shape) for shape in self._shapes])
        flat_parts = np.split(values, ends[:-1])
        parts = [part.reshape(shape) for part, shape in zip(flat_parts, self._shapes, strict=True)]
        variance, classes, *rest = parts
        counts = dict(zip(self._features, rest, strict=False))
        return PrivateSums(variance=variance, classes=classes, counts=counts, leaves=rest[len(counts) :])


private_query = functools.lru_cache(maxsize=2)(PrivateQuery)


def channel_scales(forest: Forest) -> tuple[float, float]:
    """Return the factors for a row's gradients and Hessians, before their joint norm is clipped to 1."""
    if forest.classes == 2:
        return 1.0, 3.33  # h = |g| (1 - |g|), so g^2 + (3.33 h)^2 <= 1, and nothing is clipped
    return 0.7, 1.4


def _counted_features(forest: Forest) -> dict[int, int]:
    """Return the features that a counting round counts, each with its weight in the round's budget."""
    if forest.finished_trees:  # a study that continues a model counts once
        return dict.fromkeys(range(forest.features), 1)

    # Each round refines the bins of every numeric feature, whereas a category spends its whole budget at once.
    weights = dict.fromkeys(range(forest.numeric_features), 1)
    first_category = forest.numeric_features + COUNTING_ROUNDS - forest.counting_rounds
    for feature in range(first_category, forest.features, COUNTING_ROUNDS):
        weights[feature] = COUNTING_ROUNDS
    return weights
