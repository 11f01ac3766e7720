"""The limit on each person's validation rows in a study that began before protocol 7.

Nodes of 0.7 take rows for persons, so only this limit keeps their figures from describing fewer than ten persons. It
biases the metrics, because persons with few rows count too much. A study keeps it, so that its metrics stay comparable.
"""

from collections.abc import Callable

import numpy as np
from numpy.typing import NDArray

from appliance.aggregation.count_rounding import round_down_count
from appliance.aggregation.score_statistics import min_published_bin
from appliance.aggregation.shared_persons import has_class_of_few_persons
from appliance.common.small_counts import min_shared_rows
from appliance.trainer.datasets.rearrangement import Indices
from appliance.trainer.evaluation.key_arrays import earlier_copies
from appliance.trainer.evaluation.loaded_samples import find_classes
from appliance.trainer.task import Task


def limit_rows(
    task: Task,
    persons: NDArray[np.int64],
    candidates: Indices,
    rounded: Callable[[Indices], Indices],
    *,
    rounds_count: bool,
) -> Indices:
    """Return the candidates within the limit. ``rounded`` rounds their number down if ``rounds_count`` is set."""
    selected = rounded(candidates)
    classes = find_classes(task, task.held_out)
    if not len(classes):
        return selected

    ranks = _rank_within_persons(persons[candidates])
    if task.classes == 2:
        selected = rounded(candidates[ranks < _calibration_limit(ranks, rounds_count=rounds_count)])
    if has_class_of_few_persons(persons[selected], classes[selected]):
        selected = rounded(candidates[ranks == 0])
    return selected


def _rank_within_persons(persons: NDArray[np.int64]) -> Indices:
    """Number each person's rows from 0, in an order that is always the same and depends on no row's content."""
    shuffled = np.random.default_rng(seed=0).permutation(len(persons))
    ranks = np.empty(len(persons), np.int64)
    ranks[shuffled] = earlier_copies(persons[shuffled].astype(np.uint64))
    return ranks


def _calibration_limit(ranks: Indices, *, rounds_count: bool) -> int:
    """Return the most rows of each person with which too few persons can't fill a bin of the pooled calibration."""
    totals = np.bincount(ranks).cumsum().tolist()
    for limit in range(len(totals), 1, -1):
        rows = round_down_count(totals[limit - 1]) if rounds_count else totals[limit - 1]
        if min_shared_rows(limit) <= min_published_bin(rows):
            return limit
    return 1
