"""Sealing and opening of envelopes: a fresh content key, and chunked AES-256-GCM for the payload.

The content key (for a proposed model, the round key) is never used directly. HKDF derives each envelope's stream key
and nonce prefix from it, the envelope's salt and a label. Envelopes thus never reuse a nonce, even under the same round
key. Every chunk authenticates the whole header, so an envelope cannot be replayed for another term, round or key.
"""

import os
from collections.abc import Sequence

from appliance.cluster.crypto.envelope.header import SALT_BYTES, EnvelopeKind, Header, format_header, parse_header
from appliance.cluster.crypto.envelope.keys import ROUND_KEY_BYTES, PrivateKey, RecipientKey, round_key_id, unwrap, wrap
from appliance.cluster.crypto.envelope.stream import (
    SEALED_CHUNK_BYTES,
    ChunkCipher,
    payload_length,
    sealed_length,
    split_into_chunks,
)
from appliance.common.errors import RemoteError
from appliance.common.ids import Round, Term
from appliance.common.zero_copy import BytesLike, allocate_buffer


def seal_parts(
    parts: Sequence[BytesLike],
    recipient: RecipientKey,
    *,
    kind: EnvelopeKind,
    term: Term,
    round: Round,  # noqa: A002 - the protocol's field name
) -> bytes:
    """Encrypt the concatenated parts to a recipient's public key, and return the envelope.

    Args:
        kind: TO_LEADER (the recipient is the aggregator) or TO_PARTICIPANT.
    """
    content_key, wrapped = wrap(recipient)
    salt = os.urandom(SALT_BYTES)
    header = Header(kind=kind, term=term, round=round, key_id=recipient.id, salt=salt, wrapped=wrapped)
    return seal_content(parts, content_key, header)


def open_envelope(envelope: BytesLike, private_key: PrivateKey) -> bytes:
    """Decrypt an envelope with a private key, and return its payload.

    Raises:
        RemoteError: it is sealed to another key, is malformed, or fails authentication.
    """
    header = parse_header(envelope)
    content_key = unwrap_content_key(header, private_key)
    return open_content(envelope, content_key, header)


def unwrap_content_key(header: Header, private_key: PrivateKey) -> bytes:
    """Unwrap the content key in a header. Raises RemoteError if it is sealed to another key."""
    if header.kind is EnvelopeKind.PROPOSED or header.key_id != private_key.recipient.id:
        raise RemoteError("envelope: is sealed to another key")
    return unwrap(header.wrapped, private_key)


def seal_under_key(
    payload: BytesLike,
    key: bytes,
    *,
    term: Term,
    round: Round,  # noqa: A002 - the protocol's field name
) -> bytes:
    """Encrypt a proposed model under the symmetric round key (32 bytes), and return the envelope."""
    if len(key) != ROUND_KEY_BYTES:
        raise ValueError(f"a round key has {ROUND_KEY_BYTES} bytes")

    salt = os.urandom(SALT_BYTES)
    header = Header(
        kind=EnvelopeKind.PROPOSED, term=term, round=round, key_id=round_key_id(key), salt=salt, wrapped=b""
    )
    return seal_content([payload], key, header)


def open_under_key(envelope: BytesLike, key: bytes) -> bytes:
    """Decrypt a proposed model with the round key.

    Raises:
        RemoteError: it is sealed under another key, is malformed, or fails authentication.
    """
    header = parse_header(envelope)
    if header.kind is not EnvelopeKind.PROPOSED or header.key_id != round_key_id(key):
        raise RemoteError("envelope: is sealed under another key")
    return open_content(envelope, key, header)


def seal_content(parts: Sequence[BytesLike], content_key: bytes, header: Header) -> bytes:
    """Build an envelope from a given content key and header. Deterministic, so that test vectors can pin its bytes.

    It allocates only the envelope, and works chunk by chunk so that other threads can run in between.

    Args:
        content_key: 32 bytes, either wrapped in the header or known to the recipient.
        header: must have a fresh salt.
    """
    length = sum(map(len, parts))
    cipher = ChunkCipher(content_key, header, length)

    buffer = allocate_buffer(header.size + sealed_length(length))
    buffer.write(format_header(header))
    for index, chunk in enumerate(split_into_chunks(parts)):
        buffer.write(cipher.seal(index, chunk))
    return buffer.getvalue()


def open_content(envelope: BytesLike, content_key: bytes, header: Header) -> bytes:
    """Decrypt an envelope's payload, given its content key and parsed header. Raises RemoteError."""
    sealed = memoryview(envelope)[header.size :]
    length = payload_length(len(sealed))
    cipher = ChunkCipher(content_key, header, length)

    buffer = allocate_buffer(length)
    chunk_starts = range(0, len(sealed), SEALED_CHUNK_BYTES)
    for index, start in enumerate(chunk_starts):
        sealed_chunk = sealed[start : start + SEALED_CHUNK_BYTES]
        buffer.write(cipher.open(index, sealed_chunk))
    return buffer.getvalue()
