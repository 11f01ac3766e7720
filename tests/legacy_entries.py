"""How releases up to b76272b wrote what was too long for an entry of 1 KiB. Their logs are still read."""

import msgspec

from appliance.common.model_metadata import GlobalModel, MaskedSum
from appliance.protocol.requests import CommittedChange, LegacyEntryPart

MOST = 1024
_HEAD = 100


def parts_of(found: CommittedChange | GlobalModel | MaskedSum, most: int = MOST) -> list[LegacyEntryPart]:
    """Return the parts of a change or a model."""
    whole = msgspec.msgpack.encode(found)
    size, request = most - _HEAD, found.request if isinstance(found, CommittedChange) else bytes(16)
    return [
        LegacyEntryPart(request, start, start + size >= len(whole), whole[start : start + size])
        for start in range(0, len(whole), size)
    ]
