"""One round of secure aggregation in a simulation: a cluster's encoding, range agreement and decoding, without masks.

Masks cancel exactly, so the result is bit for bit that of a cluster with the same updates. With compression, it
has other rounding noise, which is seeded.
"""

import random
import secrets
from collections.abc import Iterator, Mapping

import numpy as np

from appliance.aggregation.wide_ring import Words
from appliance.common.ids import NodeName
from appliance.federation.secagg.decoding import DecodedSum, decode_sum
from appliance.federation.secagg.encoding import InputEncoder, LocalResult, VectorLayout
from appliance.federation.secagg.ranges import agree_on_ranges
from appliance.federation.studies.round_plan import RoundPlan


class SiteBehavior:
    """What the sites of a simulation contribute. They are honest; a subclass can inject faults."""

    def result(self, site: NodeName, plan: RoundPlan, base: bytes, result: LocalResult) -> LocalResult:  # noqa: ARG002 - used by overrides
        """Return the result that a site's trainer gives to its node."""
        return result

    def vector(self, site: NodeName, plan: RoundPlan, chunks: Iterator[Words]) -> Iterator[Words]:  # noqa: ARG002 - used by overrides
        """Return the input that a site's node masks: the header, then the rest chunk by chunk."""
        return chunks


class SimulatedSum:
    """The sum of the sites' results of one round.

    Attributes:
        reports: the sites' reports; empty unless the study shares site metrics.
    """

    def __init__(self, plan: RoundPlan, base: bytes, results: Mapping[NodeName, LocalResult]) -> None:
        self._layout = VectorLayout(plan, base)
        self._encoders = {site: InputEncoder(self._layout, results[site]) for site in sorted(results)}
        is_shared = plan.study.privacy.shares_site_metrics
        reports = {site: encoder.report() for site, encoder in self._encoders.items() if is_shared}
        self.reports = plan.with_min_limits(reports)

    def decode(self, behavior: SiteBehavior) -> DecodedSum[bytes]:
        """Add the sites' inputs, and return the round's result. Raises InvalidSumError."""
        layout, encoders, ranges = self._layout, self._encoders, None
        if layout.plan.kind == "train":
            vectors = (each.range_vector(site, self.reports, secrets.token_bytes) for site, each in encoders.items())
            ranges = agree_on_ranges(bytes(32), vectors, len(layout.tensors), layout.grid)
        headers, total = [], np.zeros(layout.words - layout.header.size, np.uint32)
        parts = [slice(0, layout.header.size), *(slice(block.start, block.stop) for block in layout.blocks)]
        rounding = random.Random(f"{layout.plan.study.training.seed} {layout.plan.round}")  # noqa: S311 - not a secret
        trainers = len(layout.plan.study.training_sites(encoders))
        for site, encoder in encoders.items():
            vector = encoder.vector(site, self.reports, ranges, trainers, random=rounding.randbytes)
            chunks, offset = behavior.vector(site, layout.plan, map(vector.__getitem__, parts)), 0
            headers.append(next(chunks))
            for chunk in chunks:
                total[offset : offset + chunk.size] += chunk
                offset += chunk.size

        def read(count: int) -> Words:
            nonlocal total
            words, total = total[:count], total[count:]
            return words

        header = layout.header.add(headers)
        validating = len(encoders) - trainers
        return decode_sum(layout, header, read, len(encoders), self.reports, store=b"".join, validating=validating)
