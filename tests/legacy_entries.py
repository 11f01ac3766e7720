"""Splits payloads that exceed a 1 KiB log entry, as releases up to b76272b did. Their logs must stay readable."""

import msgspec

from appliance.protocol.model_metadata import GlobalModel, MaskedSum
from appliance.protocol.operator_requests import CommittedChange, LegacyEntryPart

MAX_ENTRY_BYTES = 1024
_OVERHEAD_BYTES = 100


def split_into_parts(
    payload: CommittedChange | GlobalModel | MaskedSum, max_bytes: int = MAX_ENTRY_BYTES
) -> list[LegacyEntryPart]:
    """Split a change or a model into legacy entry parts."""
    encoded = msgspec.msgpack.encode(payload)
    size, request = max_bytes - _OVERHEAD_BYTES, payload.request if isinstance(payload, CommittedChange) else bytes(16)
    return [
        LegacyEntryPart(request, start, start + size >= len(encoded), encoded[start : start + size])
        for start in range(0, len(encoded), size)
    ]
