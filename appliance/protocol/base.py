"""The base class, field types and decoding shared by the message modules."""

from typing import Annotated, TypeVar

import msgspec
from msgspec import Meta, Struct

from appliance.common.errors import RemoteError
from appliance.common.zero_copy import BytesLike

T = TypeVar("T")

ReplySecret = Annotated[bytes, Meta(min_length=32, max_length=32)]
"""A random secret that the requester chooses, and sends to the leader only inside an encrypted envelope.

The leader encrypts its reply under this secret, in addition to the requester's public reply key if there is one.
"""
ExchangeKey = Annotated[bytes, Meta(min_length=32, max_length=32)]
"""An ephemeral X25519 public key (RFC 7748), used for one key agreement."""
ByteCount = Annotated[int, Meta(ge=0, lt=2**62)]


class Message(Struct, frozen=True, forbid_unknown_fields=True, tag=True):
    """Base of the messages between nodes. Each subclass declares a literal tag, which is part of the wire format."""


def wire_tag(struct_type: type[Struct]) -> str:
    """Return a struct's tag on the wire and in the log, which is independent of its class name."""
    return str(struct_type.__struct_config__.tag)


def decode_with(
    decoder: msgspec.msgpack.Decoder[T] | msgspec.json.Decoder[T], content: BytesLike | msgspec.Raw, reason: str = ""
) -> T:
    """Decode a peer's message. Raises RemoteError if it is malformed, with ``reason`` if one is given."""
    try:
        return decoder.decode(content)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        if reason:
            raise RemoteError(reason) from None
        detail = _safe_error_detail(str(error))
        raise RemoteError(f"malformed message{detail}") from None


def _safe_error_detail(problem: str) -> str:
    """Return a msgspec error as a suffix if it names only our own types and fields; otherwise an empty string.

    Other errors quote the peer's input (the name of an unknown field) or offsets in it. A malicious peer could use them
    for log injection, and each of its messages would be logged as a distinct reason.
    """
    if problem.startswith(("Expected `", "Object missing required field")):
        return f": {problem}"
    return ""
