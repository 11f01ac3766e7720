"""Parsing and formatting of the envelope header; no cryptography (docs/internals/protocol.md, section 2).

Offsets in bytes, integers big-endian::

    0   4  magic "p2pE"
    4   1  format version, 1
    5   1  kind: 1 to the aggregator, 2 to a participant, 3 proposed model
    6   2  length W of the wrapped content key: 256, 384 or 512, or 1088 more in the hybrid suite; 0 if kind is 3
    8   8  term, below 2**62
    16  8  round, below 2**62
    24 32  key id
    56 16  salt
    72  W  wrapped content key
"""

import struct
from enum import IntEnum

from msgspec import Struct

from appliance.common.errors import RemoteError
from appliance.common.zero_copy import BytesLike

MAGIC = b"p2pE"
FORMAT_VERSION = 1
KEY_ID_BYTES = 32
SALT_BYTES = 16
KEM_BYTES = 1088
"""Length of an ML-KEM-768 ciphertext (FIPS 203, table 3)."""

WRAPPED_LENGTHS = (256, 384, 512, 256 + KEM_BYTES, 384 + KEM_BYTES, 512 + KEM_BYTES)
"""Valid lengths of a wrapped key, for RSA-2048, -3072 and -4096. The hybrid suite appends an ML-KEM-768 ciphertext."""

_FIXED = struct.Struct(f">4sBBHQQ{KEY_ID_BYTES}s{SALT_BYTES}s")
_COUNTER_LIMIT = 2**62


class EnvelopeKind(IntEnum):
    """The intended recipient of an envelope.

    Attributes:
        TO_LEADER: the round's aggregator.
        TO_PARTICIPANT: one participant, as the reply to its request.
        PROPOSED: every holder of the symmetric round key, which encrypts the proposed global model.
    """

    TO_LEADER = 1
    TO_PARTICIPANT = 2
    PROPOSED = 3


class Header(Struct, frozen=True):
    """An envelope header. It is the associated data of every chunk, so all of it is authenticated.

    Attributes:
        term: the consensus term that the message belongs to.
        key_id: the 32-byte id of the recipient's public key, or of the round key.
        salt: 16 random bytes, fresh for each envelope.
        wrapped: the content key, encrypted to the recipient's public key. Empty for a proposed model, because both
            sides already have the round key.
    """

    kind: EnvelopeKind
    term: int
    round: int
    key_id: bytes
    salt: bytes
    wrapped: bytes

    @property
    def size(self) -> int:
        """Length of the header in bytes."""
        return _FIXED.size + len(self.wrapped)


def format_header(header: Header) -> bytes:
    """Serialize a header.

    Raises:
        ValueError: a field has an invalid length or is out of range.
    """
    problem = _validation_error(header)
    if problem:
        raise ValueError(problem)

    fixed = _FIXED.pack(
        MAGIC,
        FORMAT_VERSION,
        header.kind,
        len(header.wrapped),
        header.term,
        header.round,
        header.key_id,
        header.salt,
    )
    return fixed + header.wrapped


def parse_header(envelope: BytesLike) -> Header:
    """Parse the header at the start of an envelope. This takes microseconds and does not read the payload.

    The header is unauthenticated until the envelope has been opened.

    Raises:
        RemoteError: the header is malformed or has another format version.
    """
    if len(envelope) < _FIXED.size:
        raise RemoteError("envelope: truncated header")

    magic, version, kind_number, wrapped_length, term, round_, key_id, salt = _FIXED.unpack_from(envelope)
    if magic != MAGIC:
        raise RemoteError("envelope: not an envelope (wrong magic)")
    if version != FORMAT_VERSION:
        raise RemoteError(f"envelope: format version {version} is unknown")
    try:
        kind = EnvelopeKind(kind_number)
    except ValueError:
        raise RemoteError(f"envelope: kind {kind_number} is unknown") from None

    wrapped = bytes(envelope[_FIXED.size : _FIXED.size + wrapped_length])
    if len(wrapped) < wrapped_length:
        raise RemoteError("envelope: truncated header")

    header = Header(kind=kind, term=term, round=round_, key_id=key_id, salt=salt, wrapped=wrapped)
    problem = _validation_error(header)
    if problem:
        raise RemoteError(f"envelope: {problem}")
    return header


def _validation_error(header: Header) -> str:
    """Describe the first invalid field, or return an empty string if the header is valid."""
    allowed_lengths = (0,) if header.kind is EnvelopeKind.PROPOSED else WRAPPED_LENGTHS
    if len(header.wrapped) not in allowed_lengths:
        return f"a wrapped key of {len(header.wrapped)} bytes is not allowed for this kind"
    for counter in (header.term, header.round):
        if not 0 <= counter < _COUNTER_LIMIT:
            return "the term or the round is out of range"
    if len(header.key_id) != KEY_ID_BYTES or len(header.salt) != SALT_BYTES:
        return "the key id or the salt has a wrong length"
    return ""
