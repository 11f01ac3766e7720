"""Trains a round's updates and aggregates them with the product's own quantization and masking."""

import secrets
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import combinations
from threading import Event

import numpy as np
from numpy.typing import NDArray

from appliance.aggregation.count_rounding import round_down_count
from appliance.aggregation.counts import Counts
from appliance.aggregation.serialization import Arrays, serialize
from appliance.aggregation.update_validation import parse_update
from appliance.aggregation.wide_ring import Words
from appliance.common.ids import compute_digest
from appliance.federation.secagg.encoding import SCALE, InputEncoder, LocalResult, VectorLayout
from appliance.federation.secagg.masking import Masks
from appliance.federation.secagg.ranges import agree_on_ranges, bound_of
from appliance.federation.studies.round_plan import RoundPlan
from appliance.protocol.model_metadata import TensorLayout
from appliance.protocol.settings import Privacy
from appliance.protocol.study import InitialModel, Study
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
        self._weights = [round_down_count(update.samples) for update in updates]
        self._tensors = tuple(TensorLayout(name, "F32", base[name].shape) for name in sorted(base))
        model = serialize(base, self._tensors)
        plan = RoundPlan(Study("attack", privacy=Privacy("sum")), InitialModel(compute_digest(model)), None, 1)
        layout, counts = VectorLayout(plan, model), Counts.none(0).encode()
        encoders = [
            InputEncoder(layout, LocalResult(serialize(update.weights, self._tensors), update.samples, counts))
            for update in updates
        ]
        range_vectors = (encoder.range_vector("site", {}, secrets.token_bytes) for encoder in encoders)
        self._ranges = agree_on_ranges(bytes(32), range_vectors, len(self._tensors))
        self._inputs = [
            each.vector("site", {}, self._ranges, len(encoders), random=secrets.token_bytes)[layout.header.size :]
            for each in encoders
        ]
        sites = range(len(updates))
        self_mask_seeds = [secrets.token_bytes(32) for _ in sites]
        pairwise_keys = {pair: secrets.token_bytes(32) for pair in combinations(sites, 2)}
        self._masked = []
        for site, vector in enumerate(self._inputs):
            added = [key for (first, _), key in pairwise_keys.items() if first == site]
            subtracted = [key for (_, second), key in pairwise_keys.items() if second == site]
            self._masked.append(Masks([self_mask_seeds[site], *added], subtracted).apply(vector))
        self._unmasked = Masks(subtracted=self_mask_seeds).apply(np.add.reduce(self._masked, dtype=np.uint32))

    def mean_delta(self, *known: int) -> Delta:
        """Return the mean delta of all sites except those whose updates the attacker knows, such as its own."""
        remainder = self._unmasked - sum(self._inputs[site] for site in known)
        weight = sum(weight for site, weight in enumerate(self._weights) if site not in known)
        return self._dequantize(remainder, weight or 1)  # the remainder of a one-site sum has no samples

    def masked_delta(self, site: int) -> Delta:
        """Return the delta that the aggregator gets by decoding a site's masked update as if it were unmasked."""
        return self._dequantize(self._masked[site], self._weights[site])

    def _dequantize(self, vector: Words, weight: int) -> Delta:
        ends = np.cumsum([self._base[tensor.name].size for tensor in self._tensors])
        parts = np.split(vector.view(np.int32) * (self._ranges.weight / weight / SCALE), ends[:-1])
        return {
            tensor.name: part.reshape(tensor.shape) * bound_of(level)
            for tensor, part, level in zip(self._tensors, parts, self._ranges.levels, strict=True)
        }
