"""The weights and biases of a linear discriminant analysis, from the totals of the query ``moments``."""

from collections.abc import Mapping
from decimal import Decimal

import numpy as np

from appliance.aggregation.lda.linear_algebra import Floats, multiply, solve
from appliance.aggregation.lda.queries import Query

SHRINKAGE = 0.1
"""The weight of a spherical covariance in the estimate."""
_RARE_VARIANCE = 3.0
"""A rare feature's variance grows by this many mean variances. Without its correlations, it would count too much."""
_JITTER = 1e-4
"""Keeps the projected covariance invertible despite the rounding of the sum, relative to its scale."""


def fit(query: Query, totals: Mapping[str, Floats]) -> tuple[Floats, Floats]:
    """Return the weights [classes, features] and the biases. Raises ValueError unless the totals fit any images.

    A class without images gets a logit below the mean of the others. It is never predicted, but training can learn it.
    """
    all_counts = np.rint(totals["counts"])
    is_present = all_counts > 0
    counts = all_counts[is_present]
    sums = totals["sums"][is_present]
    means = sums / counts[:, None]
    images = counts.sum()

    # With centred means and centred biases, each image's logits have a mean of 0.
    centre = means.mean(axis=0)
    offsets = means - centre
    present_weights = _divide_by_covariance(query, totals, sums=sums, means=means, images=images, right=offsets.T).T
    midpoints = (means + centre) / 2
    log_counts = np.array([_log(count) for count in counts])
    present_biases = log_counts - (present_weights * midpoints).sum(axis=1)

    weights = np.zeros((query.classes, query.features))
    weights[is_present] = present_weights
    biases = np.full(query.classes, -_log(images))
    biases[is_present] = present_biases - present_biases.mean()
    return weights, biases


def _divide_by_covariance(
    query: Query, totals: Mapping[str, Floats], *, sums: Floats, means: Floats, images: float, right: Floats
) -> Floats:
    """Return ``inverse(covariance) @ right``, for the shrunk covariance within the classes."""
    degrees_of_freedom = max(images - len(means), 1)
    scale = (1 - SHRINKAGE) / degrees_of_freedom
    scatter = np.maximum(totals["squares"] - (sums * means).sum(axis=0), 0)
    mean_square = totals["squares"].mean() / images
    if not mean_square > 0:
        raise ValueError("all features are 0")

    # The floor applies if the images of each class are alike.
    sphere = SHRINKAGE * max(scatter.mean() / degrees_of_freedom, _JITTER * mean_square)
    variances = scale * scatter
    variances[list(query.rare)] += _RARE_VARIANCE * variances.mean()
    if not query.directions:
        quotient: Floats = right / (variances + sphere)[:, None]
        return quotient

    projected_means = query.without_rare(means)
    if not query.has_whole_covariance:
        projected_means = multiply(projected_means, query.projection())
    products = totals["products"] - multiply(query.without_rare(sums).T, projected_means)
    products *= scale
    if query.has_whole_covariance:
        np.fill_diagonal(products, variances + sphere)
        return solve(products, right)
    return _divide_by_approximation(query, products, variances, sphere, right)


def _divide_by_approximation(query: Query, products: Floats, variances: Floats, sphere: float, right: Floats) -> Floats:
    """Divide by the Nyström approximation of the covariance, with its exact diagonal. Uses the Woodbury identity."""
    core = multiply(query.projection().T, products)
    core += _JITTER * query.features * sphere / SHRINKAGE * np.eye(query.directions)
    explained = (products.T * solve(core, products.T)).sum(axis=0)
    diagonal = np.maximum(variances - explained, 0) + sphere

    scaled_products = products / diagonal[:, None]
    scaled_right = right / diagonal[:, None]
    capacitance = core + multiply(products.T, scaled_products)
    correction = solve(capacitance, multiply(products.T, scaled_right))
    quotient: Floats = scaled_right - multiply(scaled_products, correction)
    return quotient


def _log(value: float) -> float:
    """Return a logarithm that is the same on every processor."""
    return float(Decimal(value).ln())
