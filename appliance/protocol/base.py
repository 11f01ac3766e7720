"""What messages of more than one module are made of."""

from typing import Annotated

from msgspec import Meta, Struct

ReplySecret = Annotated[bytes, Meta(min_length=32, max_length=32)]
"""Random bytes, to which the answer is sealed, beside a reply key if there is one. Only in envelopes to the leader."""
ExchangeKey = Annotated[bytes, Meta(min_length=32, max_length=32)]
"""An X25519 public key (RFC 7748), used for one agreement."""


class Message(Struct, frozen=True, forbid_unknown_fields=True, tag=True):
    """Base of the messages between nodes. Each subclass declares a literal tag, which is part of the wire format."""


def wire_tag(kind: type[Struct]) -> str:
    """Return the name that a struct has on the wire and in the log, whatever its class is called."""
    return str(kind.__struct_config__.tag)
