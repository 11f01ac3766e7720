"""Decodes the application payloads of consensus log entries."""

import msgspec

from appliance.common.errors import RemoteError
from appliance.protocol.model_metadata import AnalysisSum, GlobalModel, MaskedSum
from appliance.protocol.operator_requests import CommittedChange, LegacyEntryPart, ProtocolUpgrade, SignedRequest

EntryPayload = (
    GlobalModel | MaskedSum | AnalysisSum | SignedRequest | CommittedChange | LegacyEntryPart | ProtocolUpgrade
)

_decoder: msgspec.msgpack.Decoder[EntryPayload] = msgspec.msgpack.Decoder(EntryPayload)
_reassembled_decoder: msgspec.msgpack.Decoder[GlobalModel | MaskedSum | CommittedChange]
_reassembled_decoder = msgspec.msgpack.Decoder(GlobalModel | MaskedSum | CommittedChange)


def decode_entry_payload(data: bytes) -> EntryPayload:
    """Decode an entry's payload. Raises RemoteError if this release can't read it."""
    try:
        return _decoder.decode(data)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError):
        raise RemoteError("malformed or unknown log entry") from None


def decode_reassembled(data: bytes) -> GlobalModel | MaskedSum | CommittedChange:
    """Decode a payload reassembled from ``LegacyEntryPart``s. Raises RemoteError if this release can't read it."""
    try:
        return _reassembled_decoder.decode(data)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError):
        raise RemoteError("malformed or unknown multi-part log entry") from None
