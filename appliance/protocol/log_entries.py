"""What the entries of the consensus log say."""

import msgspec

from appliance.common.errors import RemoteError
from appliance.common.model_metadata import GlobalModel, MaskedSum
from appliance.protocol.requests import CommittedChange, LegacyEntryPart, ProtocolUpgrade, SignedRequest

Said = GlobalModel | MaskedSum | SignedRequest | CommittedChange | LegacyEntryPart | ProtocolUpgrade

_decoder: msgspec.msgpack.Decoder[Said] = msgspec.msgpack.Decoder(Said)
_whole_decoder: msgspec.msgpack.Decoder[GlobalModel | MaskedSum | CommittedChange]
_whole_decoder = msgspec.msgpack.Decoder(GlobalModel | MaskedSum | CommittedChange)


def read_entry(data: bytes) -> Said:
    """Return what an entry says. Raises RemoteError if this version can't read it."""
    try:
        return _decoder.decode(data)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError):
        raise RemoteError("no entry that this version knows") from None


def read_whole(data: bytes) -> GlobalModel | MaskedSum | CommittedChange:
    """Return what parts that were put together say. Raises RemoteError if this version can't read it."""
    try:
        return _whole_decoder.decode(data)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError):
        raise RemoteError("parts of nothing that this version knows") from None
