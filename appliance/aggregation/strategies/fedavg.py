"""FederatedAveraging (McMahan et al. 2017, "Communication-Efficient Learning of Deep Networks from Decentralized Data",
Algorithm 1): the mean of the updates, each weighted by its number of training samples.
"""

from collections.abc import Iterable

import numpy as np
from numpy.typing import NDArray

from appliance.aggregation.lazy_arrays import Weights, chunk_slices
from appliance.aggregation.serialization import Array, Arrays, element_count
from appliance.aggregation.strategies.strategy import check_layout, check_update
from appliance.protocol.model_metadata import ModelLayout, TensorLayout


class FedAvg:
    """The sample-weighted mean. Needs memory for the result and a few chunks, regardless of the number of updates."""

    def __init__(self, layout: ModelLayout) -> None:
        check_layout(layout)
        self._layout = layout
        self._updates: list[tuple[Weights, int]] = []

    def add(self, update: Weights, samples: int) -> None:
        """See ``Strategy.add``."""
        check_update(update, samples, self._layout)
        self._updates.append((update, samples))

    def result(self) -> Arrays:
        """Return the weighted mean as float32 tensors. Raises ValueError if no update was added."""
        return {tensor.name: self.tensor_mean(tensor) for tensor in self._layout}

    def tensor_mean(self, tensor: TensorLayout) -> Array:
        """Return the weighted mean of one tensor. Raises ValueError if no update was added."""
        if not self._updates:
            raise ValueError("no update was added")

        mean = np.empty(element_count(tensor), np.float32)
        total_samples = sum(samples for _, samples in self._updates)
        for chunk in chunk_slices(mean.size):
            terms = ((update[tensor.name][chunk], samples) for update, samples in self._updates)
            mean[chunk] = _exact_sum(terms, count=chunk.stop - chunk.start) / total_samples
        return mean.reshape(tensor.shape)


def _exact_sum(terms: Iterable[tuple[NDArray[np.float32], int]], count: int) -> NDArray[np.float64]:
    """Return the weighted sum by compensated summation, so that it does not depend on the order of the terms.

    A float32 times a sample count below 2**29 is exact in float64. The rounding error of each addition is accumulated
    separately (TwoSum: Knuth, TAOCP volume 2, section 4.2.2), which gives 106 bits of precision. The sum is exact, and
    thus independent of order, if the terms span at most 106 bits. That holds for weights from 1e-12 to 100 with
    millions of samples. For a wider span, the error stays far below float32 precision.

    Args:
        terms: pairs of an array of shape (count,) and its weight.
    """
    total = np.zeros(count)
    error = np.zeros(count)
    for values, weight in terms:
        term = values.astype(np.float64)
        term *= weight

        new_total = total + term
        rounded_term = new_total - total
        rounded_total = new_total - rounded_term
        error += (total - rounded_total) + (term - rounded_term)
        total = new_total

    total += error
    return total
