"""What a node accepts from its own trainer, and what it passes on. ``check`` and ``simulate`` apply the same rules."""

from collections.abc import Callable

from appliance.aggregation.column_counts import ColumnReport, empty_column_report
from appliance.aggregation.counts import Counts
from appliance.aggregation.model_description import read_description
from appliance.aggregation.serialization import read_layout
from appliance.aggregation.strategies.factory import update_layout
from appliance.aggregation.update_validation import validate_frozen, validate_update
from appliance.common.errors import RemoteError
from appliance.common.ids import Digest
from appliance.common.zero_copy import Buffer
from appliance.protocol.model_metadata import FINAL_EVALUATION, INITIAL_MODEL, STATISTICS_ROUND, ModelLayout
from appliance.site.work_orders import WorkOrder, WorkResult


def validate_result(order: WorkOrder, samples: int, weights: Buffer, open_model: Callable[[Digest], Buffer]) -> None:
    """Raise RemoteError unless a trainer's result fits its work order."""
    needs_samples = order.kind != INITIAL_MODEL and not order.is_validation_only
    if needs_samples and not samples:
        raise RemoteError(
            "samples is missing or 0: give the number of training samples. If this site's training set is empty, "
            "check its data"
        )

    layout = _expected_layout(order, weights, open_model)
    validate_update(weights, layout)

    has_frozen_tensors = any(tensor.role == "frozen" for tensor in layout)
    if order.base is not None and has_frozen_tensors:
        validate_frozen(weights, open_model(order.base), layout)


def _expected_layout(order: WorkOrder, weights: Buffer, open_model: Callable[[Digest], Buffer]) -> ModelLayout:
    """Return the tensors that a result must have. The layout is empty for work that produces no weights."""
    if order.kind in (STATISTICS_ROUND, FINAL_EVALUATION):
        return ()
    if order.base is None:
        return read_layout(weights)

    if order.kind == INITIAL_MODEL:
        # An initial model that describes its tensors may have other tensors than its base: layers can be frozen or
        # unfrozen.
        if read_description(weights) or order.study.kind.sums_histograms:
            return read_layout(weights)

    base_model = open_model(order.base)
    return update_layout(order.study, base_model)


def empty_statistics(order: WorkOrder) -> Counts | ColumnReport:
    """Return the statistics of a site without rows."""
    if order.kind == STATISTICS_ROUND:
        return empty_column_report(order.study, order.columns, has_counts=order.has_column_counts is True)
    return Counts.empty_for(order)


def shared_result(order: WorkOrder, result: WorkResult) -> tuple[int, bytes]:
    """Return the number of training samples (0 at a validation-only site) and the encoded statistics for the round."""
    if not order.is_validation_only:
        return result.samples, result.counts
    if order.kind == STATISTICS_ROUND:
        return 0, empty_statistics(order).encode()  # the real column sums only serve this site's data checks
    return 0, result.counts


def local_counts(order: WorkOrder, result: WorkResult) -> Counts:
    """Return the base model's evaluation statistics, including the statistics that never leave the site."""
    empty = Counts.empty_for(order)
    shared = result.counts
    local_only = result.kept
    parts = [empty.decode_like(encoded) for encoded in (shared, local_only) if encoded]
    return sum(parts, start=empty)
