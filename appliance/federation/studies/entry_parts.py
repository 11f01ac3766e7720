"""The reassembly of the multi-part entries (``LegacyEntryPart``) in stored logs."""

from appliance.common.ids import RequestId
from appliance.protocol.operator_requests import LegacyEntryPart

MAX_PARTIAL_ENTRIES = 100
"""The maximum number of incomplete entries: as many as a leader processed at once."""


def reassemble(incomplete: dict[RequestId, bytes], part: LegacyEntryPart) -> bytes | None:
    """Buffer a fragment in ``incomplete``. Return the whole payload if the fragment completes it; otherwise None.

    A deposed leader may leave an incomplete sequence behind. Its successor starts again at offset 0.
    """
    buffered = incomplete.pop(part.request, b"")
    prefix = buffered[: part.start]
    if len(prefix) != part.start:
        return None

    if part.is_last:
        return prefix + part.content
    incomplete[part.request] = prefix + part.content
    if len(incomplete) > MAX_PARTIAL_ENTRIES:
        oldest = next(iter(incomplete))
        del incomplete[oldest]
    return None
