"""Splits payloads that exceed a 1 KiB log entry, as releases up to b76272b did. Their logs must stay readable."""

import msgspec

from appliance.common.model_metadata import GlobalModel, MaskedSum
from appliance.protocol.requests import CommittedChange, LegacyEntryPart

MOST = 1024
_HEAD = 100


def parts_of(found: CommittedChange | GlobalModel | MaskedSum, most: int = MOST) -> list[LegacyEntryPart]:
    """Split a change or a model into legacy entry parts."""
    whole = msgspec.msgpack.encode(found)
    size, request = most - _HEAD, found.request if isinstance(found, CommittedChange) else bytes(16)
    return [
        LegacyEntryPart(request, start, start + size >= len(whole), whole[start : start + size])
        for start in range(0, len(whole), size)
    ]
