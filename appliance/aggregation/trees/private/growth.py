"""Derives the next model of private trees from a round's noisy sums."""

import math
from dataclasses import replace

import numpy as np

from appliance.aggregation.trees.forest import LEAVES, Floats, Forest
from appliance.aggregation.trees.growth import MAX_GAIN, MAX_STEP, append_zeros, base_logits
from appliance.aggregation.trees.monotone import fit_isotonic, leaf_order
from appliance.aggregation.trees.private.binning import choose_bins
from appliance.aggregation.trees.private.queries import PrivateSums, channel_scales, private_query
from appliance.aggregation.trees.private.random_trees import RandomTree
from appliance.protocol.metric_noise import tree_round_sigma
from appliance.protocol.study import Study

_SHRINKAGE = 3.0
"""This many standard deviations of the noise are added to each leaf's Hessian."""
_MIN_VARIANCE = 1e-6


def grow_privately(forest: Forest, totals: Floats, rows: int, study: Study) -> Forest:
    """Return the model after a round. ``totals`` answer ``private_query(forest)``, and may be any finite numbers."""
    query = private_query(forest)
    sums = query.split(totals)
    variance = min(max(float(sums.variance[0]), _MIN_VARIANCE), rows)
    sigma = tree_round_sigma(study) * math.sqrt(variance)
    sigmas = query.split(sigma * query.noise_factors)

    forest = replace(forest, rows=float(np.float32(rows)))
    if forest.counting_rounds:
        return _apply_counts(forest, sums, sigmas)

    for tree, leaf_sums, leaf_sigmas in zip(query.trees, sums.leaves, sigmas.leaves, strict=True):
        forest = _add_structure(forest, tree)
        _fill_last_tree(forest, tree, leaf_sums, float(leaf_sigmas.max()), study)
    return forest


def _apply_counts(forest: Forest, sums: PrivateSums, sigmas: PrivateSums) -> Forest:
    bins = forest.bins.copy()
    bin_counts = forest.bin_counts.copy()
    bin_rows = np.array(forest.bin_rows)
    for feature, counts in sums.counts.items():
        chosen = choose_bins(forest, feature, counts.clip(max=forest.rows), float(sigmas.counts[feature][0]))
        unused = bin_rows.shape[1] - len(chosen.rows)
        bins[feature] = np.pad(chosen.entries, (0, unused))
        bin_rows[feature] = np.pad(chosen.rows, (0, unused))
        bin_counts[feature] = len(chosen.rows)

    base = forest.base
    if len(sums.classes):
        base = base_logits(forest, np.maximum(sums.classes, sigmas.classes))
    remaining = forest.counting_rounds - 1
    return replace(forest, bins=bins, bin_counts=bin_counts, bin_rows=bin_rows, base=base, counting_rounds=remaining)


def _add_structure(forest: Forest, tree: RandomTree) -> Forest:
    """Return a forest with one more tree, whose values and gains are 0."""
    columns, right_bins = tree.splits()
    bin_rows = forest.rows_by_bin(tree.feature)
    estimated_rows = np.bincount(tree.leaf_by_bin[: len(bin_rows)], weights=bin_rows)
    leaf_rows = append_zeros(forest.leaf_rows, 1)
    leaf_rows[-1, tree.positions] = np.rint(estimated_rows).clip(1, forest.rows)

    return replace(
        forest,
        columns=np.concatenate([forest.columns, columns[None]]),
        right_bins=np.concatenate([forest.right_bins, right_bins[None]]),
        gains=append_zeros(forest.gains, 1),
        values=append_zeros(forest.values, 1),
        leaf_rows=leaf_rows,
    )


def _fill_last_tree(forest: Forest, tree: RandomTree, sums: Floats, sigma: float, study: Study) -> None:
    """Set the values and the gain of the tree from ``_add_structure``, in place."""
    settings = study.tree_settings
    gradient_scale, hessian_scale = channel_scales(forest)
    gradient_sigma = sigma / gradient_scale
    gradients = sums[0] / gradient_scale
    hessians = sums[1].clip(min=0) / hessian_scale
    if forest.outputs > 1:
        hessians = 2 * hessians  # bounds the softmax's full Hessian, without which a round's trees overshoot
    hessians = hessians + settings.l2 + _SHRINKAGE * gradient_sigma

    steps = np.zeros((forest.outputs, LEAVES))
    steps[:, tree.positions] = (-gradients / hessians).clip(-MAX_STEP, MAX_STEP)
    weights = np.ones(LEAVES)
    weights[tree.positions] = hessians[0]
    order = leaf_order(forest, forest.finished_trees - 1, study.monotone_directions)
    steps[0] = fit_isotonic(steps[0], weights, order)
    if tree.feature < forest.numeric_features and not forest.rows_by_bin(tree.feature)[0]:
        # Too few values are missing to learn from, so they get the mean effect.
        *intervals, missing = tree.positions
        rows = forest.leaf_rows[-1, intervals].astype(np.float64)
        steps[:, missing] = (steps[:, intervals] * rows).cumsum(axis=1)[:, -1] / math.fsum(rows)
    forest.values[-1] = settings.learning_rate * steps.T

    if tree.leaf_count > 1:
        forest.gains[-1, 1] = _gain(gradients, hessians, gradient_sigma)


def _gain(gradients: Floats, hessians: Floats, sigma: float) -> float:
    """Return a tree's gain over a single leaf, less the gain that the noise alone would have on average."""
    mean_steps = gradients.cumsum(axis=1)[:, -1:] / hessians.cumsum(axis=1)[:, -1:]
    residuals = gradients - mean_steps * hessians
    gains = (residuals * residuals - sigma * sigma) / hessians
    return min(max(math.fsum(gains.ravel()), 0.0), MAX_GAIN)
