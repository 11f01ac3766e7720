"""One round of the sealed exchange in a simulation: a cluster's compression and aggregation, without encryption."""

from collections.abc import Mapping

from appliance.aggregation.column_counts import ColumnReport
from appliance.aggregation.counts import Counts
from appliance.aggregation.serialization import Arrays, parse_model
from appliance.aggregation.update_validation import parse_update
from appliance.common.errors import RemoteError
from appliance.common.ids import NodeName
from appliance.federation.sealed import compression
from appliance.federation.sealed.round_aggregation import RoundAggregation
from appliance.federation.secagg.encoding import LocalResult
from appliance.federation.studies.round_plan import RoundPlan
from appliance.protocol.model_metadata import Metrics


class SealedRound:
    """Collects the sites' results.

    Attributes:
        residuals: each site's compression error, for its next update if this round's model is committed.
        rejections: the reason for each update that was rejected.
    """

    def __init__(self, plan: RoundPlan, base: bytes, residuals: Mapping[NodeName, Arrays]) -> None:
        self.residuals = dict(residuals)
        self.rejections: dict[NodeName, str] = {}
        self._base = base
        self._aggregation = RoundAggregation(plan.study, plan.initial, plan.kind)
        self._strategy = self._aggregation.start(open_base=lambda: base, read_base=lambda: base)
        self._statistics: list[Counts | ColumnReport] = []

    def add(self, site: NodeName, result: LocalResult) -> None:
        """Add a site's result to the round, or record why its update is rejected."""
        aggregation = self._aggregation
        try:
            content, residual = self._compress(site, result)
            statistics = aggregation.empty_statistics.decode_like(result.statistics)
            update = aggregation.parse_update(content, result.samples, aggregation.encoding)
        except RemoteError as error:
            self.rejections[site] = error.reason
            return

        self._strategy.add(update.decode(aggregation.base_weights), result.samples)
        self._statistics.append(statistics)
        if residual is not None:
            self.residuals[site] = residual

    def _compress(self, site: NodeName, result: LocalResult) -> tuple[bytes | memoryview, Arrays | None]:
        """Return the update as the site would send it, and its compression error; None without compression."""
        layout = self._aggregation.layout
        encoding = self._aggregation.encoding
        if encoding == "float32":
            return result.weights[:], None

        weights = parse_update(result.weights[:], layout)
        base_weights = parse_model(self._base, layout)
        residual = self.residuals.get(site)
        return compression.encode(weights, base_weights, layout, encoding, residual)

    def finish(self) -> tuple[bytes | None, Metrics | None]:
        """See ``RoundAggregation.finish``."""
        return self._aggregation.finish(self._strategy, self._statistics, lambda: self._base)
