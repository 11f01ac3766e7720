"""How well a score tells one class from the others, from whole numbers that can be added over sites.

Each site counts its cases by score: those of the class ("positives") and all others ("negatives") apart. The counts of
all sites together give the areas under the ROC curve and under the curve of precision and recall.

The score is the log-odds of the class: unlike a probability it never rounds to 1, however sure the network is. The bins
are finest at the score of a guess and become wider on both sides. They cover all numbers, so no score is cut off.
"""

import numpy as np
from numpy.typing import NDArray

_MOST_CLASSES = 100
"""With more classes there are no histograms: they would be longer than many models."""
_BINS, _LEAST_BINS = 5000, 200
"""How many bins all classes share, and the fewest of one class. With 5,000, the areas are exact to 0.001 if 20 cases of
10,000 are positive.
"""
_SCALE = 2.0
"""How far from a guess the bins become 2.8 times as wide."""
_STEPS = 8
"""Parts of a bin, between which the counts are interpolated."""


def shape(classes: int) -> tuple[int, int, int]:
    """Return (classes with a histogram, 2, bins): positives and negatives. Of two classes only the second has one."""
    scored = 1 if classes == 2 else classes if classes <= _MOST_CLASSES else 0
    return scored, 2, max(_BINS // scored, _LEAST_BINS) if scored else 0


def log_odds(logits: NDArray[np.float64]) -> NDArray[np.float64]:
    """Return log(p / (1 - p)) of each class, [cases, classes], from finite logits of that shape."""
    rows, top = np.arange(len(logits)), logits.argmax(1)
    best = logits[rows, top]
    others = logits.copy()
    others[rows, top] = -np.inf
    rest = np.logaddexp.reduce(others, axis=1)
    total = np.logaddexp(best, rest)[:, None]
    # Of the likeliest class 1 - p may round to 0. Of the others it is at least a half.
    others -= total
    odds = others - np.log1p(-np.minimum(np.exp(others), 0.5))
    odds[rows, top] = best - rest
    return odds


def histograms(odds: NDArray[np.float64], targets: NDArray[np.int64]) -> NDArray[np.int64]:
    """Return whole numbers of ``shape``, the lowest scores first.

    Args:
        odds: log-odds, [cases, classes].
        targets: the true classes, [cases].
    """
    classes = odds.shape[1]
    scored, sides, bins = shape(classes)
    counts, guess = np.zeros((scored, sides, bins), np.int64), np.log(classes - 1)
    for place in range(scored):
        of = classes - 1 if scored == 1 else place
        at = _bins(odds[:, of] + guess, bins)
        for side, chosen in enumerate((targets == of, targets != of)):
            counts[place, side] = np.bincount(at[chosen], minlength=bins)
    return counts


def areas(positives: NDArray[np.int64], negatives: NDArray[np.int64]) -> tuple[float, float]:
    """Return the area under the ROC curve and the average precision, of histograms that both have cases."""
    cases = np.pad((positives + negatives).astype(np.float64), 1)
    # Equal scores lie alone in a bin; they are one threshold. Scores of a smooth distribution have neighbours.
    equal = cases[1:-1] > 4 * (cases[:-2] + cases[2:]) + 16
    positive, negative = _refined(positives, equal), _refined(negatives, equal)
    found, mistaken = positive.cumsum(), negative.cumsum()
    below = negative.sum() - mistaken + negative / 2
    # The half is a positive's own place: precision at the first one of all is 1 of 1.
    reached = found - positive / 2 + 0.5
    between = reached / (reached + mistaken - negative / 2)
    at_end = found / np.maximum(found + mistaken, 1.0)
    precision = np.where(np.repeat(equal[::-1], _STEPS), at_end, between)
    total = positive.sum()
    return _share((positive * below).sum() / total / negative.sum()), _share((positive * precision).sum() / total)


def _bins(values: NDArray[np.float64], bins: int) -> NDArray[np.int64]:
    place = np.copysign(1 - 1 / np.sqrt(1 + np.abs(values) / _SCALE), values)
    return np.minimum((place + 1) / 2 * bins, bins - 1).astype(np.int64)


def _refined(counts: NDArray[np.int64], equal: NDArray[np.bool_]) -> NDArray[np.float64]:
    """Return the counts of each bin's parts, the highest scores first: on a line between the neighbours' counts."""
    padded = np.pad(counts.astype(np.float64), 1)
    slope = np.clip((padded[2:] - padded[:-2]) / 2 / np.maximum(padded[1:-1], 1.0), -2, 2)
    places = (np.arange(_STEPS) + 0.5) / _STEPS - 0.5
    parts = counts[:, None] / _STEPS * (1 + slope[:, None] * places)
    parts[equal] = 0
    parts[equal, -1] = counts[equal]
    return parts.ravel()[::-1]


def _share(value: float) -> float:
    """Return a share, cut to 0 or 1 where rounding has put it outside."""
    return min(max(float(value), 0.0), 1.0)
