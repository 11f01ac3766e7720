"""Trains a round's updates and aggregates them with the product's own quantization and masking."""

import secrets
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import combinations
from threading import Event

import numpy as np
from numpy.typing import NDArray

from appliance.aggregation.serialization import Arrays
from appliance.aggregation.update_validation import parse_update
from appliance.exchange.secagg.masking import Masks, RingVector
from appliance.exchange.secagg.quantization import Quantizer
from appliance.trainer.trainer import Trainer

Change = dict[str, NDArray[np.float64]]
"""The difference between a model and its base, per tensor."""


@dataclass(frozen=True)
class Update:
    """The result of one site's local training."""

    weights: Arrays
    samples: int

    def change(self, base: Arrays) -> Change:
        """Return the delta from the base model, as seen by anyone who can read this update."""
        return {name: values.astype(np.float64) - base[name] for name, values in self.weights.items()}


def train(sites: Sequence[Trainer], base: bytes, round_: int = 1) -> list[Update]:
    """Train each site from the same base model."""
    found = []
    for site in sites:
        trained = site.train(base, round=round_, stop=Event())
        assert trained is not None
        found.append(Update(parse_update(trained.weights, site.layout), trained.samples))
    return found


def moved(base: Arrays, change: Change) -> Arrays:
    """Return the base model plus a delta."""
    return {name: (values + change[name]).astype(np.float32) for name, values in base.items()}


class Sum:
    """Secure aggregation of one round's updates."""

    def __init__(self, base: Arrays, updates: Sequence[Update]) -> None:
        self._base = base
        self._updates = updates
        self._code = Quantizer(len(updates), 10 ** len(str(max(update.samples for update in updates) - 1)))
        sites = range(len(updates))
        locks = [secrets.token_bytes(32) for _ in sites]
        pairs = {pair: secrets.token_bytes(32) for pair in combinations(sites, 2)}
        self._masked = []
        for site, update in enumerate(updates):
            added = [key for (first, _), key in pairs.items() if first == site]
            subtracted = [key for (_, second), key in pairs.items() if second == site]
            self._masked.append(_over(Masks([locks[site], *added], subtracted), self._encoded(update)))
        locked = {name: np.add.reduce([each[name] for each in self._masked], dtype=np.uint32) for name in base}
        self._opened = _over(Masks(subtracted=locks), locked)

    def change(self, *known: int) -> Change:
        """Return the mean delta of all sites except those whose updates the attacker knows, such as its own."""
        rest = self._opened
        for site in known:
            code = self._encoded(self._updates[site])
            rest = {name: total - code[name] for name, total in rest.items()}
        samples = sum(self._code.weight(each.samples) for site, each in enumerate(self._updates) if site not in known)
        return self._decoded(rest, samples or 1)  # the remainder of a one-site sum has no samples

    def masked(self, site: int) -> Change:
        """Return the delta that the aggregator gets by decoding a site's masked update as if it were unmasked."""
        return self._decoded(self._masked[site], self._code.weight(self._updates[site].samples))

    def _encoded(self, update: Update) -> dict[str, RingVector]:
        return {
            name: self._code.quantize(values.reshape(-1), self._base[name].reshape(-1), update.samples)
            for name, values in update.weights.items()
        }

    def _decoded(self, vector: dict[str, RingVector], samples: int) -> Change:
        return {
            name: self._code.dequantize_mean(numbers, samples).reshape(self._base[name].shape)
            for name, numbers in vector.items()
        }


def _over(masks: Masks, vector: dict[str, RingVector]) -> dict[str, RingVector]:
    return {name: masks.apply(numbers) for name, numbers in vector.items()}
