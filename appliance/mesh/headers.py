"""What a message's HTTP headers say about it, so that a message of no use is known before its body is read."""

from collections.abc import Mapping
from typing import Annotated

import msgspec
from msgspec import Meta, Struct, field

from appliance.common.errors import RemoteError
from appliance.common.ids import Identifier, Term
from appliance.crypto.envelope.header import parse_header
from appliance.protocol.base import wire_tag
from appliance.protocol.messages import (
    EnvelopeMessage,
    MeshMessage,
    RelayedEnvelope,
    SignedStatement,
    SnapshotReply,
    decode_statement,
)
from appliance.protocol.secagg_messages import MaskedUpdate

SHORT_MESSAGE_BYTES = 128 * 1024
"""A message that carries no model and no snapshot is shorter."""

LONG_TYPES = frozenset(
    wire_tag(kind) for kind in (RelayedEnvelope, MaskedUpdate, EnvelopeMessage, SignedStatement, SnapshotReply)
)


class MessageHeaders(Struct, frozen=True, omit_defaults=True):
    """What a message's headers say. A peer may write anything there: it is a hint until the message itself is read.

    Attributes:
        term: of a ``SignedStatement``, the term of its statement.
        key_id: of a message that carries an envelope, the key that opens it.
    """

    type: Annotated[str, Meta(pattern=r"^[A-Za-z]{1,32}$")] = field(name="p2pfl-type")
    term: Term | None = field(name="p2pfl-term", default=None)
    key_id: Identifier | None = field(name="p2pfl-key", default=None)

    @property
    def headers(self) -> dict[str, str]:
        """The label as HTTP headers."""
        return {name: str(value) for name, value in msgspec.to_builtins(self).items()}


def label_of(message: MeshMessage) -> MessageHeaders:
    """Return the label that a message must have. Raises RemoteError if there is no statement or no envelope in it."""
    kind = wire_tag(type(message))
    if isinstance(message, SignedStatement):
        return MessageHeaders(kind, term=decode_statement(message.payload).term)
    if isinstance(message, EnvelopeMessage | RelayedEnvelope):
        return MessageHeaders(kind, key_id=parse_header(message.envelope).key_id)
    return MessageHeaders(kind)


def read_label(headers: Mapping[str, str]) -> MessageHeaders:
    """Read a message's label from its HTTP headers. Raises RemoteError if the headers have no label."""
    try:
        return msgspec.convert({name.lower(): value for name, value in headers.items()}, MessageHeaders, strict=False)
    except msgspec.ValidationError:
        raise RemoteError("sent a message whose HTTP headers don't say what it is") from None
