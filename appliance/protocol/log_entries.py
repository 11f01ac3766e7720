"""Decodes the application payloads of consensus log entries."""

import msgspec

from appliance.protocol.base import decode_with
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
    return decode_with(_decoder, data, "malformed or unknown log entry")


def decode_reassembled(data: bytes) -> GlobalModel | MaskedSum | CommittedChange:
    """Decode a payload reassembled from ``LegacyEntryPart``s. Raises RemoteError if this release can't read it."""
    return decode_with(_reassembled_decoder, data, "malformed or unknown multi-part log entry")
