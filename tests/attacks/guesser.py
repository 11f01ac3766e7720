"""The attack model: a classifier trained on labelled samples and evaluated on the rest."""

import numpy as np
from numpy.typing import NDArray

Features = NDArray[np.float64]
"""The attacker's observations, of shape [samples, features]."""
_RIDGE = 1e-3
"""L2 penalty per training sample. Keeps the weights of near-constant features bounded."""


class Guesser:
    """A linear discriminant, fitted by ridge regression."""

    def __init__(self, known: Features, classes: NDArray[np.int64]) -> None:
        self._mean, self._spread = known.mean(0), known.std(0) + 1e-9
        inputs, wanted = self._inputs(known), np.eye(classes.max() + 1)[classes]
        squares = inputs.T @ inputs + _RIDGE * len(known) * np.eye(inputs.shape[1])
        self._weights = np.linalg.solve(squares, inputs.T @ wanted)

    def scores(self, cases: Features) -> Features:
        """Return class scores of shape [samples, classes]."""
        found: Features = self._inputs(cases) @ self._weights
        return found

    def _inputs(self, cases: Features) -> Features:
        return np.column_stack([(cases - self._mean) / self._spread, np.ones(len(cases))])


def right_guesses(cases: Features, classes: NDArray[np.int64]) -> float:
    """Return the accuracy on every second sample, after training on the others."""
    order = np.argsort(classes, kind="stable")  # stratifies the split
    cases, classes = cases[order], classes[order]
    guesser = Guesser(cases[::2], classes[::2])
    return float((guesser.scores(cases[1::2]).argmax(1) == classes[1::2]).mean())


def advantage(members: Features, others: Features) -> float:
    """Return the true positive rate minus the false positive rate on every second sample, after training on the others.

    0 is chance and 1 is certainty. The threshold is the one that is best on the training samples.
    """
    known = np.concatenate([members[::2], others[::2]])
    classes = np.repeat([1, 0], [len(members[::2]), len(others[::2])])
    guesser = Guesser(known, classes)
    scores = guesser.scores(known)[:, 1]
    order = np.argsort(-scores)
    gained = np.cumsum(np.where(classes == 1, 1 / classes.sum(), -1 / (1 - classes).sum())[order])
    threshold = scores[order][gained.argmax()]
    rates = [(guesser.scores(cases[1::2])[:, 1] >= threshold).mean() for cases in (members, others)]
    return float(rates[0] - rates[1])
