"""Decodes the application payloads of consensus log entries."""

import msgspec

from appliance.common.errors import RemoteError
from appliance.common.model_metadata import GlobalModel, MaskedSum
from appliance.protocol.requests import CommittedChange, LegacyEntryPart, ProtocolUpgrade, SignedRequest

Said = GlobalModel | MaskedSum | SignedRequest | CommittedChange | LegacyEntryPart | ProtocolUpgrade

_decoder: msgspec.msgpack.Decoder[Said] = msgspec.msgpack.Decoder(Said)
_whole_decoder: msgspec.msgpack.Decoder[GlobalModel | MaskedSum | CommittedChange]
_whole_decoder = msgspec.msgpack.Decoder(GlobalModel | MaskedSum | CommittedChange)


def read_entry(data: bytes) -> Said:
    """Decode an entry's payload. Raises RemoteError if this release can't read it."""
    try:
        return _decoder.decode(data)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError):
        raise RemoteError("malformed or unknown log entry") from None


def read_whole(data: bytes) -> GlobalModel | MaskedSum | CommittedChange:
    """Decode a payload reassembled from ``LegacyEntryPart``s. Raises RemoteError if this release can't read it."""
    try:
        return _whole_decoder.decode(data)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError):
        raise RemoteError("malformed or unknown multi-part log entry") from None
