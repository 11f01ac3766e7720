"""Computes a site's noisy answer to a round of private trees (``aggregation.trees.private.queries``).

A privacy unit's contribution is bounded for any base model, also one that a Byzantine leader has made up.
"""

from collections.abc import Callable

import numpy as np

from appliance.aggregation.trees.forest import Floats, Forest, Integers
from appliance.aggregation.trees.private.binning import count_rows
from appliance.aggregation.trees.private.queries import channel_scales, private_query
from appliance.dp_sgd.secure_random import SecureRandom
from appliance.trainer.privacy.accounting import PrivacyPlan
from appliance.trainer.privacy.persons import bounding_weights, number_units
from appliance.trainer.task import Samples
from appliance.trainer.trees.model import TreeModel
from appliance.trainer.trees.score_cache import ScoredRows

_GRID = 2.0**20
"""Contributions and noise are multiples of 1 / ``_GRID``. Their sums are then exact, so the low-order bits reveal
nothing (Mironov 2012)."""
_EVENT_BOUND = 1.5
"""An event's gradient is at most 1. The person's others have the opposite sign, and sum to the cumulative hazard."""


class PrivateSiteSums:
    """Computes the sums over one site's training rows."""

    def __init__(self, training: Samples, plan: PrivacyPlan | None = None) -> None:
        """Without a plan, each row is a privacy unit."""
        self._training = training
        self._scored = ScoredRows(training.features)
        self._units = np.arange(len(training))
        self._max_rows = 1
        self._has_single_events = False
        if plan is not None and plan.max_rows:
            self._units = number_units(training, plan)
            self._max_rows = plan.max_rows
            self._has_single_events = plan.has_single_events

    def row_scale(self, forest: Forest) -> int:
        """Return the factor for a round's noisy sums that turns its counts into rows.

        The leaves need only ratios. They stay unscaled, so that one site's large bound can't add noise for all.
        """
        return self._max_rows if forest.counting_rounds else 1

    def compute(self, model: TreeModel, heartbeat: Callable[[], object]) -> Floats:
        """Return the exact sums of the model's next round, as a flat array."""
        forest = model.forest
        query = private_query(forest)
        values = np.zeros(query.size)
        sums = query.split(values)  # views, through which ``values`` is filled
        features = self._training.features
        targets = self._training.targets.numpy()

        weights = bounding_weights(self._units, self._max_rows)
        if len(sums.classes):
            sums.classes[:] = np.bincount(targets, weights, minlength=forest.classes)
        for feature, counts in sums.counts.items():
            heartbeat()
            counts[:] = count_rows(forest, feature, features[:, feature].numpy(), weights)
        if not query.trees:
            return values

        # A person's rows may be in several chunks, so the weights need a pass of their own.
        weights = self._channel_weights(model, heartbeat)
        for rows, chunk in self._scored.chunks(model, heartbeat):
            weighted = _channels(forest, chunk.scores, targets[rows]) * weights[:, rows]
            channels = np.trunc(weighted * _GRID) / _GRID  # towards 0, so that the norm can't grow
            for tree, totals in zip(query.trees, sums.leaves, strict=True):
                leaves = tree.leaf_by_bin[chunk.bins[tree.feature]]
                by_channel = [np.bincount(leaves, channel, minlength=tree.leaf_count) for channel in channels]
                totals[:] += np.reshape(by_channel, totals.shape)
        return values

    def _channel_weights(self, model: TreeModel, heartbeat: Callable[[], object]) -> Floats:
        """Return the weights of the rows' ``_channels``: [1 or channels, rows]."""
        if not self._has_single_events:
            return bounding_weights(self._units, self._max_rows)[None]

        targets = self._training.targets.numpy()
        channels = np.zeros((2, len(targets)))
        for rows, chunk in self._scored.chunks(model, heartbeat):
            channels[:, rows] = _channels(model.forest, chunk.scores, targets[rows])
        return _event_weights(self._units, gradients=channels[0], hessians=channels[1])


def _event_weights(persons: Integers, *, gradients: Floats, hessians: Floats) -> Floats:
    """Return weights [2, rows] with which a person's sums have a norm of at most 1, whatever the rows' leaves are.

    The Hessians get what the gradients leave of that norm. They only set the size of a step, so they bias nothing.
    """
    # Gradients of opposite signs cancel within a leaf, so the norm is largest with one leaf for each sign.
    positive = np.bincount(persons, gradients.clip(min=0))
    negative = np.bincount(persons, gradients.clip(max=0))
    gradient_norms = np.hypot(positive, negative)
    gradient_weights = 1 / np.maximum(gradient_norms, _EVENT_BOUND)

    remainders = np.sqrt(1 - np.square(gradient_weights * gradient_norms).clip(max=1))
    hessian_norms = np.bincount(persons, hessians).clip(min=1 / _GRID)
    hessian_weights = np.minimum(remainders / hessian_norms, 1 / _EVENT_BOUND)
    return np.stack([gradient_weights, hessian_weights])[:, persons]


def add_noise(forest: Forest, sums: Floats, sigma: float, rng: SecureRandom) -> Floats:
    """Return a round's sums as one Gaussian query with this noise multiplier."""
    noise = rng.normal(len(sums)) * sigma * private_query(forest).noise_factors
    noisy: Floats = sums + np.rint(noise * _GRID) / _GRID
    return noisy


def _channels(forest: Forest, scores: Floats, targets: Integers) -> Floats:
    """Return each row's scaled gradients and Hessians, [2 * outputs, rows], with a norm of at most 1."""
    logits = scores + forest.base  # in float64, where no sum of float32 values overflows
    if forest.classes == 2:
        logits = np.hstack([np.zeros_like(logits), logits])
    powers = np.exp(logits - logits.max(axis=1, keepdims=True))
    probabilities = powers / powers.sum(axis=1, keepdims=True)
    is_target = targets[:, None] == np.arange(forest.classes)

    gradient_scale, hessian_scale = channel_scales(forest)
    gradients = gradient_scale * (probabilities - is_target)
    hessians = hessian_scale * probabilities * (1 - probabilities)
    # With two classes, only the last class has an output.
    by_row = np.hstack([gradients[:, -forest.outputs :], hessians[:, -forest.outputs :]])

    norms = np.linalg.norm(by_row, axis=1, keepdims=True)
    clipped = by_row / norms.clip(min=1)
    return np.ascontiguousarray(clipped.T)
