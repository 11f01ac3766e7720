"""Trains a round's updates and aggregates them with the product's own quantization and masking."""

import secrets
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import combinations
from threading import Event

import numpy as np
from appliance.exchange.secagg.quantization import Quantizer
from numpy.typing import NDArray

from appliance.aggregation.serialization import Arrays
from appliance.aggregation.update_validation import parse_update
from appliance.exchange.secagg.masking import Masks, RingVector
from appliance.trainer.trainer import Trainer

Delta = dict[str, NDArray[np.float64]]
"""The difference between a model and its base, per tensor."""


@dataclass(frozen=True)
class Update:
    """The result of one site's local training."""

    weights: Arrays
    samples: int

    def delta(self, base: Arrays) -> Delta:
        """Return the delta from the base model, as seen by anyone who can read this update."""
        return {name: values.astype(np.float64) - base[name] for name, values in self.weights.items()}


def train(sites: Sequence[Trainer], base: bytes, round_: int = 1) -> list[Update]:
    """Train each site from the same base model."""
    updates = []
    for site in sites:
        trained = site.train(base, round=round_, stop=Event())
        assert trained is not None
        updates.append(Update(parse_update(trained.weights, site.layout), trained.samples))
    return updates


def apply_delta(base: Arrays, delta: Delta) -> Arrays:
    """Return the base model plus a delta."""
    return {name: (values + delta[name]).astype(np.float32) for name, values in base.items()}


class SecureSum:
    """Secure aggregation of one round's updates."""

    def __init__(self, base: Arrays, updates: Sequence[Update]) -> None:
        self._base = base
        self._updates = updates
        self._quantizer = Quantizer(len(updates), 10 ** len(str(max(update.samples for update in updates) - 1)))
        sites = range(len(updates))
        self_mask_seeds = [secrets.token_bytes(32) for _ in sites]
        pairwise_keys = {pair: secrets.token_bytes(32) for pair in combinations(sites, 2)}
        self._masked = []
        for site, update in enumerate(updates):
            added = [key for (first, _), key in pairwise_keys.items() if first == site]
            subtracted = [key for (_, second), key in pairwise_keys.items() if second == site]
            self._masked.append(
                _apply_masks(Masks([self_mask_seeds[site], *added], subtracted), self._quantize(update))
            )
        masked_sum = {name: np.add.reduce([each[name] for each in self._masked], dtype=np.uint32) for name in base}
        self._unmasked = _apply_masks(Masks(subtracted=self_mask_seeds), masked_sum)

    def mean_delta(self, *known: int) -> Delta:
        """Return the mean delta of all sites except those whose updates the attacker knows, such as its own."""
        remainder = self._unmasked
        for site in known:
            quantized = self._quantize(self._updates[site])
            remainder = {name: total - quantized[name] for name, total in remainder.items()}
        samples = sum(
            self._quantizer.weight(each.samples) for site, each in enumerate(self._updates) if site not in known
        )
        return self._dequantize(remainder, samples or 1)  # the remainder of a one-site sum has no samples

    def masked_delta(self, site: int) -> Delta:
        """Return the delta that the aggregator gets by decoding a site's masked update as if it were unmasked."""
        return self._dequantize(self._masked[site], self._quantizer.weight(self._updates[site].samples))

    def _quantize(self, update: Update) -> dict[str, RingVector]:
        return {
            name: self._quantizer.quantize(values.reshape(-1), self._base[name].reshape(-1), update.samples)
            for name, values in update.weights.items()
        }

    def _dequantize(self, vector: dict[str, RingVector], samples: int) -> Delta:
        return {
            name: self._quantizer.dequantize_mean(elements, samples).reshape(self._base[name].shape)
            for name, elements in vector.items()
        }


def _apply_masks(masks: Masks, vector: dict[str, RingVector]) -> dict[str, RingVector]:
    return {name: masks.apply(elements) for name, elements in vector.items()}
