"""The messages that travel on a consensus stream instead of in an HTTP request.

A request waits for the response to the one before it, so a round's dozen small messages would each cost a round trip.
A frame has no response. Only messages qualify that their sender repeats until they have had an effect, and that are
cheap to handle, because a stream's rate limit is higher.
"""

from appliance.common.errors import RemoteError
from appliance.protocol.messages import (
    MeshMessage,
    ModelStoredAck,
    SignedStatement,
    decode_mesh,
)
from appliance.protocol.secagg_messages import (
    AdvertiseKeys,
    MaskedRanges,
    Ranges,
    SeedShare,
    SelfMaskSeeds,
    SharesStored,
)
from appliance.protocol.site_work import SiteWork

MAX_STREAMED_BYTES = 16 * 1024
"""At 1 Mbit/s, a frame of this size delays one of a heartbeat's two copies by an eighth of a second."""

_STREAMED_TYPES = (
    AdvertiseKeys,
    MaskedRanges,
    ModelStoredAck,
    Ranges,
    SeedShare,
    SelfMaskSeeds,
    SharesStored,
    SignedStatement,
    SiteWork,
)


def is_streamed(message: MeshMessage, size: int) -> bool:
    """Return whether a message, which is encoded in ``size`` bytes, may be sent as a frame."""
    return size <= MAX_STREAMED_BYTES and isinstance(message, _STREAMED_TYPES)


def decode_streamed(content: bytes) -> MeshMessage:
    """Decode the payload of a ``MESSAGE`` frame. Raises RemoteError."""
    if len(content) <= MAX_STREAMED_BYTES:
        message = decode_mesh(content)
        if is_streamed(message, len(content)):
            return message
    raise RemoteError("sent a message on a consensus stream that needs an HTTP request")
