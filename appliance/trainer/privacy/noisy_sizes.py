"""The releases with which a study's account opens: the sizes of both sets, and the bounds for a person's rows."""

import math
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from appliance.dp_sgd.secure_random import SecureRandom
from appliance.protocol.metric_noise import SIZES_FRACTION
from appliance.trainer.privacy.accounting import ROW_COUNTS_FRACTION

_Integers = NDArray[np.int64]

_ROW_LIMITS = np.array([1, 2, 3, 5, 10, 20, 50, 100, 200, 500, 1000])
"""The upper ends of the histogram's bins. The last bin also has all larger numbers of rows."""
_CLEAR_Z = 4.0
"""A count of this many standard deviations is not noise. One false bin would bury the site's data in noise."""
_MIN_BIN_SHARE = 0.02
"""A bin with fewer of the persons is not worth the noise that its bound would add."""
_MAX_REPEATED_SHARE = 0.25
"""The persons with several rows of an event's class, relative to those with one."""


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


def release_person_sizes(counts: PersonCounts, whole: float, rng: SecureRandom) -> NoisySizes:
    """Return the noisy bounds and sizes. Costs ``PrivacyPlan.opening_fraction``; ``whole`` is as in that class."""
    histogram = counts.histogram()
    sigma = 2 * whole / math.sqrt(ROW_COUNTS_FRACTION)
    noisy = histogram + sigma * rng.normal(len(histogram))
    by_rows, repeats = np.split(noisy, [len(_ROW_LIMITS)])

    max_rows = _choose_max_rows(by_rows, sigma)

    # A person may be in both sets. Twice the fraction pays for that, so the noise is that of ``metric_noise``.
    size_sigma = whole / math.sqrt(SIZES_FRACTION)
    training, validation = counts.sizes(max_rows) + size_sigma * rng.normal(2)
    return NoisySizes(
        rows=max(1, round(training * max_rows)),
        cases=max(1, round(validation)),
        max_rows=max_rows,
        has_single_events=counts.second_class is not None and _has_single_events(repeats, sigma),
    )


def _choose_max_rows(by_rows: NDArray[np.float64], sigma: float) -> int:
    """Return the end of the last bin that stands out from the noise; 1 if there is none."""
    threshold = max(_CLEAR_Z * sigma, _MIN_BIN_SHARE * by_rows.sum())
    return int(_ROW_LIMITS[by_rows > threshold].max(initial=1))


def _has_single_events(repeats: NDArray[np.float64], sigma: float) -> bool:
    """Return whether one class is an event that seldom occurs twice in a person, as in a person-period table.

    A person's gradient then stays small however many rows it sums, so a bound of ``max_rows`` would only add noise.
    """
    return any(
        once > _CLEAR_Z * sigma and repeated < _MAX_REPEATED_SHARE * once for once, repeated in repeats.reshape(2, 2)
    )
