"""The releases with which a study's account opens: the sizes of both sets, and the bounds for a person's rows."""

import math
from collections.abc import Iterable
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from appliance.common.small_counts import MIN_VALUE_ROWS
from appliance.dp_sgd.secure_random import SecureRandom
from appliance.protocol.metric_noise import SIZES_FRACTION
from appliance.protocol.study import Study
from appliance.task_types.registry import task_type
from appliance.trainer.privacy.accounting import ROW_COUNTS_FRACTION, full_budget_sigma

_Integers = NDArray[np.int64]

_ROW_LIMITS = np.array([1, 2, 3, 5, 10, 20, 50, 100, 200, 500, 1000])
"""The upper ends of the histogram's bins. The last bin also has all larger numbers of rows."""
_IS_USUAL = _ROW_LIMITS <= 20
_CLEAR_Z = 4.0
"""A count of this many standard deviations is not noise."""
_UNUSUAL_Z = 5.0
"""The same for a bin beyond the usual ones. If it were false, it would bury the site's data in noise."""
_MIN_BIN_SHARE = 0.02
"""A bin with fewer of the persons is not worth the noise that its bound would add."""
_MAX_REPEATED_SHARE = 0.25
"""The persons with several rows of an event's class, relative to those with one."""
_MIN_PERSONS_IN_SIGMAS = 100
"""The training persons that a site needs for each unit of ``PrivacyPlan.whole``; measured with three sites."""
_MIN_EVENTS_IN_SIGMAS = 15
"""The same for the rows of the rarer class, in units of the most that one person adds to them."""


class PersonBounds(NamedTuple):
    """See ``PrivacyPlan``. They decide only the accuracy: the guarantee holds with any values."""

    max_rows: int
    has_single_events: bool


class NoisySizes(NamedTuple):
    """See ``PrivacyPlan``."""

    rows: int
    cases: int
    max_rows: int = 0
    has_single_events: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class PersonCounts:
    """The exact numbers of rows of each person.

    Attributes:
        training, validation: [persons of that set].
        second_class: how many of ``training`` have the second class; None unless a table has two classes.
    """

    training: _Integers
    validation: _Integers
    second_class: _Integers | None = None

    def histogram(self) -> NDArray[np.float64]:
        """Count the training persons by their rows, and by how their classes repeat. The L2 sensitivity is 2.

        The last four counts are of persons with several rows: those with one row of the first class, with several of
        it, and the same for the second class. A person adds 1 to two of these at most, and sqrt(2) to one bin.
        """
        bins = np.searchsorted(_ROW_LIMITS[:-1], self.training)
        by_rows = math.sqrt(2) * np.bincount(bins, minlength=len(_ROW_LIMITS))
        if self.second_class is None:
            return np.append(by_rows, np.zeros(4))

        repeats = []
        for class_rows in (self.training - self.second_class, self.second_class):
            repeats.append(np.sum((class_rows == 1) & (self.training > 1)))
            repeats.append(np.sum(class_rows > 1))
        return np.append(by_rows, repeats)

    def sizes(self, max_rows: int) -> NDArray[np.float64]:
        """Return the sizes of both sets in units of ``max_rows`` rows. A person adds at most 1 to each."""
        rows = [np.minimum(counts, max_rows).sum() for counts in (self.training, self.validation)]
        return np.array(rows) / max_rows


def find_declared_bounds(study: Study) -> PersonBounds | None:
    """Return the bounds that a study by person declares, or None. Raises OperatorError."""
    declared = task_type(study.task).person_bounds()
    if declared is None:
        return None
    max_rows, has_single_events = declared
    return PersonBounds(max_rows=max_rows, has_single_events=has_single_events)


def derive_bounds(tables: Iterable[PersonCounts]) -> PersonBounds:
    """Return the bounds that suit one table or more, for a draft to declare. This is not private."""
    histogram = np.sum([counts.histogram() for counts in tables], axis=0)
    return _choose_bounds(histogram, sigma=0, min_count=MIN_VALUE_ROWS)


def min_training_persons(study: Study, counts: PersonCounts, bounds: PersonBounds) -> int:
    """Approximate how many such persons a site needs to add more signal than noise. This is not private.

    Return 0 if nothing trains, or if the noise is that of a study by row.
    """
    if study.is_evaluation_only or bounds.max_rows == 1 or not len(counts.training):
        return 0

    in_sigmas: float = _MIN_PERSONS_IN_SIGMAS
    if counts.second_class is not None:
        second_rows = int(counts.second_class.sum())
        first_rows = int(counts.training.sum()) - second_rows
        rare_rows = max(1, min(first_rows, second_rows))
        events = rare_rows if bounds.has_single_events else rare_rows / bounds.max_rows
        in_sigmas = max(in_sigmas, _MIN_EVENTS_IN_SIGMAS * len(counts.training) / events)
    return 10 * math.ceil(in_sigmas * full_budget_sigma(study) / 10)


def release_person_sizes(
    counts: PersonCounts, whole: float, rng: SecureRandom, declared: PersonBounds | None = None
) -> NoisySizes:
    """Return the bounds and the noisy sizes. Costs ``PrivacyPlan.opening_fraction``; ``whole`` is as in that class."""
    # A person may be in both sets, so each size pays for itself. The second has the noise of ``metric_noise``.
    size_fractions = np.full(2, SIZES_FRACTION)
    if declared is None:
        histogram = counts.histogram()
        sigma = 2 * whole / math.sqrt(ROW_COUNTS_FRACTION)
        noisy = histogram + sigma * rng.normal(len(histogram))
        bounds = _choose_bounds(noisy, sigma, min_count=_CLEAR_Z * sigma)
    else:
        bounds = declared
        size_fractions[0] += ROW_COUNTS_FRACTION

    size_sigmas = whole / np.sqrt(size_fractions)
    training, validation = counts.sizes(bounds.max_rows) + size_sigmas * rng.normal(2)
    return NoisySizes(
        rows=max(1, round(training * bounds.max_rows)),
        cases=max(1, round(validation)),
        max_rows=bounds.max_rows,
        has_single_events=counts.second_class is not None and bounds.has_single_events,
    )


def _choose_bounds(histogram: NDArray[np.float64], sigma: float, min_count: float) -> PersonBounds:
    """Return the bounds for ``PersonCounts.histogram``, with noise of this sigma."""
    by_rows, repeats = np.split(histogram, [len(_ROW_LIMITS)])
    is_common = by_rows > max(min_count, _MIN_BIN_SHARE * by_rows.sum())
    is_common &= _IS_USUAL | (by_rows > _UNUSUAL_Z * sigma)
    if is_common.any():
        max_rows = int(_ROW_LIMITS[is_common].max())
    else:  # a guess; the limit 1 would be the mean over each person's rows, which is biased
        max_rows = int(_ROW_LIMITS[by_rows[_IS_USUAL].argmax()])

    # With up to two rows, the bound for events is no lower than that for rows.
    has_single_events = max_rows > 2 and _has_single_events(repeats, min_count)
    return PersonBounds(max_rows=max_rows, has_single_events=has_single_events)


def _has_single_events(repeats: NDArray[np.float64], min_count: float) -> bool:
    """Return whether one class is an event that seldom occurs twice in a person, as in a person-period table.

    A person's gradient then stays small however many rows it sums, so a bound of ``max_rows`` would only add noise.
    """
    return any(once > min_count and repeated < _MAX_REPEATED_SHARE * once for once, repeated in repeats.reshape(2, 2))
