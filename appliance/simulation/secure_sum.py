"""One round of secure aggregation in a simulation: a cluster's encoding, range agreement and decoding, without masks.

Masks cancel exactly, so the result equals, bit for bit, a cluster's result for the same updates. With compression,
only the rounding noise differs, because a simulation seeds it.
"""

import random
import secrets
from collections.abc import Iterator, Mapping

import numpy as np

from appliance.aggregation.wide_ring import Words
from appliance.common.ids import NodeName
from appliance.common.zero_copy import assemble
from appliance.federation.secagg.decoding import DecodedSum, decode_sum
from appliance.federation.secagg.encoding import InputEncoder, LocalResult, VectorLayout
from appliance.federation.secagg.ranges import agree_on_ranges
from appliance.federation.studies.round_plan import RoundPlan
from appliance.protocol.model_metadata import TRAINING_ROUND

_COHORT_ID = bytes(32)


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

        reports = {}
        if plan.study.privacy.shares_site_metrics:
            reports = {site: encoder.report() for site, encoder in self._encoders.items()}
        self.reports = plan.with_min_limits(reports)

    def decode(self, behavior: SiteBehavior) -> DecodedSum[bytes]:
        """Add the sites' inputs, and return the round's result. Raises InvalidSumError."""
        layout = self._layout
        num_sites = len(self._encoders)
        num_trainers = len(layout.plan.study.training_sites(self._encoders))
        header, unread = self._add_inputs(behavior, num_trainers)

        def read(count: int) -> Words:
            nonlocal unread
            words = unread[:count]
            unread = unread[count:]
            return words

        num_validating = num_sites - num_trainers
        return decode_sum(
            layout, header, read, num_sites, self.reports, store=assemble, validation_only_sites=num_validating
        )

    def _add_inputs(self, behavior: SiteBehavior, num_trainers: int) -> tuple[Words, Words]:
        """Return the sum of the sites' headers, and the sum of the words that follow the headers."""
        layout = self._layout
        plan = layout.plan
        ranges = None
        if plan.kind == TRAINING_ROUND:
            range_vectors = (
                encoder.range_vector(site, self.reports, secrets.token_bytes)
                for site, encoder in self._encoders.items()
            )
            ranges = agree_on_ranges(_COHORT_ID, range_vectors, len(layout.tensors), layout.grid)

        headers = []
        total = np.zeros(layout.words - layout.header.size, np.uint32)
        rounding = random.Random(f"{plan.study.training.seed} {plan.round}")  # noqa: S311 - not a secret
        parts = [slice(0, layout.header.size)]
        parts += [slice(block.start, block.stop) for block in layout.blocks()]

        for site, encoder in self._encoders.items():
            vector = encoder.vector(site, self.reports, ranges, num_trainers, random=rounding.randbytes)
            honest_chunks = (vector[part] for part in parts)
            chunks = behavior.vector(site, plan, honest_chunks)
            headers.append(next(chunks))

            offset = 0
            for chunk in chunks:
                total[offset : offset + chunk.size] += chunk
                offset += chunk.size
        return layout.header.add(headers), total
