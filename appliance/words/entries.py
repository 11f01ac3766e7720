"""What the entries of the consensus log say."""

import msgspec

from appliance.words.errors import RemoteError
from appliance.words.models import GlobalModel, LockedSum
from appliance.words.requests import Committed, Demanded, Part, ProtocolUpgrade

Said = GlobalModel | LockedSum | Demanded | Committed | Part | ProtocolUpgrade

_decoder: msgspec.msgpack.Decoder[Said] = msgspec.msgpack.Decoder(Said)
_whole_decoder: msgspec.msgpack.Decoder[GlobalModel | LockedSum | Committed]
_whole_decoder = msgspec.msgpack.Decoder(GlobalModel | LockedSum | Committed)


def read_entry(data: bytes) -> Said:
    """Return what an entry says. Raises RemoteError if this version can't read it."""
    try:
        return _decoder.decode(data)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError):
        raise RemoteError("no entry that this version knows") from None


def read_whole(data: bytes) -> GlobalModel | LockedSum | Committed:
    """Return what parts that were put together say. Raises RemoteError if this version can't read it."""
    try:
        return _whole_decoder.decode(data)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError):
        raise RemoteError("parts of nothing that this version knows") from None
