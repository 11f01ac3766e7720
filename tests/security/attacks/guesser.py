"""The attack model: a classifier trained on labelled samples and evaluated on the rest."""

import numpy as np
from numpy.typing import NDArray

Features = NDArray[np.float64]
"""The attacker's observations, of shape [samples, features]."""
_RIDGE = 1e-3
"""L2 penalty per training sample. Keeps the weights of near-constant features bounded."""


class LinearClassifier:
    """A linear discriminant, fitted by ridge regression."""

    def __init__(self, train_features: Features, classes: NDArray[np.int64]) -> None:
        self._mean, self._std = train_features.mean(0), train_features.std(0) + 1e-9
        inputs, targets = self._inputs(train_features), np.eye(classes.max() + 1)[classes]
        gram = inputs.T @ inputs + _RIDGE * len(train_features) * np.eye(inputs.shape[1])
        self._weights = np.linalg.solve(gram, inputs.T @ targets)

    def scores(self, features: Features) -> Features:
        """Return class scores of shape [samples, classes]."""
        scores: Features = self._inputs(features) @ self._weights
        return scores

    def _inputs(self, features: Features) -> Features:
        return np.column_stack([(features - self._mean) / self._std, np.ones(len(features))])


def holdout_accuracy(features: Features, classes: NDArray[np.int64]) -> float:
    """Return the accuracy on every second sample, after training on the others."""
    order = np.argsort(classes, kind="stable")  # stratifies the split
    features, classes = features[order], classes[order]
    classifier = LinearClassifier(features[::2], classes[::2])
    return float((classifier.scores(features[1::2]).argmax(1) == classes[1::2]).mean())


def advantage(members: Features, non_members: Features) -> float:
    """Return the true positive rate minus the false positive rate on every second sample, after training on the others.

    0 is chance and 1 is certainty. The threshold is the one that is best on the training samples.
    """
    train_features = np.concatenate([members[::2], non_members[::2]])
    classes = np.repeat([1, 0], [len(members[::2]), len(non_members[::2])])
    classifier = LinearClassifier(train_features, classes)
    scores = classifier.scores(train_features)[:, 1]
    order = np.argsort(-scores)
    advantages = np.cumsum(np.where(classes == 1, 1 / classes.sum(), -1 / (1 - classes).sum())[order])
    threshold = scores[order][advantages.argmax()]
    rates = [(classifier.scores(features[1::2])[:, 1] >= threshold).mean() for features in (members, non_members)]
    return float(rates[0] - rates[1])
