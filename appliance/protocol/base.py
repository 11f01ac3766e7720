"""The base class and field types shared by the message modules."""

from typing import Annotated

from msgspec import Meta, Struct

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
