"""Seal and open envelopes: a fresh content key, AES-256-GCM in chunks around the payload.

The content key (for a proposed model: the round key) never seals anything itself. From this key, the envelope's salt
and a label, HKDF derives the key and the nonce prefix of this one stream. So two envelopes never share a nonce, even if
they share a round key. The whole header is authenticated with every chunk: an envelope for one term, round or key can't
be passed off as one for another.
"""

import os
from collections.abc import Sequence

from appliance.common.buffers import Content, blank
from appliance.common.errors import RemoteError
from appliance.common.ids import Round, Term
from appliance.crypto.envelope.header import SALT_BYTES, EnvelopeKind, Header, format_header, parse_header
from appliance.crypto.envelope.keys import ROUND_KEY_BYTES, PrivateKey, RecipientKey, round_key_id, unwrap, wrap
from appliance.crypto.envelope.stream import SEALED_CHUNK, ChunkCipher, chunks_of, payload_length, sealed_length


def seal_parts(
    parts: Sequence[Content],
    recipient: RecipientKey,
    *,
    kind: EnvelopeKind,
    term: Term,
    round: Round,  # noqa: A002 - the word of the protocol
) -> bytes:
    """Return an envelope around the joined parts that only the holder of the recipient's private key can open.

    Args:
        kind: TO_LEADER or TO_PARTICIPANT.
    """
    content_key, wrapped = wrap(recipient)
    salt = os.urandom(SALT_BYTES)
    header = Header(kind=kind, term=term, round=round, key_id=recipient.id, salt=salt, wrapped=wrapped)
    return seal_content(parts, content_key, header)


def open_envelope(envelope: Content, private_key: PrivateKey) -> bytes:
    """Return the payload of an envelope that is sealed to this key.

    Raises:
        RemoteError: it is for another key, or not one byte of it may be trusted.
    """
    header = parse_header(envelope)
    return open_content(envelope, content_key_of(header, private_key), header)


def content_key_of(header: Header, private_key: PrivateKey) -> bytes:
    """Return the content key that a header carries. Raises RemoteError if it is not for this key."""
    if header.kind is EnvelopeKind.PROPOSED or header.key_id != private_key.recipient.id:
        raise RemoteError("envelope: is sealed to another key")
    return unwrap(header.wrapped, private_key)


def seal_under_key(payload: Content, key: bytes, *, term: Term, round: Round) -> bytes:  # noqa: A002
    """Return a proposed model's envelope: everyone with the round key (32 bytes) can open it."""
    if len(key) != ROUND_KEY_BYTES:
        raise ValueError(f"a round key has {ROUND_KEY_BYTES} bytes")
    salt = os.urandom(SALT_BYTES)
    header = Header(
        kind=EnvelopeKind.PROPOSED, term=term, round=round, key_id=round_key_id(key), salt=salt, wrapped=b""
    )
    return seal_content([payload], key, header)


def open_under_key(envelope: Content, key: bytes) -> bytes:
    """Return the payload of a proposed model's envelope.

    Raises:
        RemoteError: it is sealed under another key, or not one byte of it may be trusted.
    """
    header = parse_header(envelope)
    if header.kind is not EnvelopeKind.PROPOSED or header.key_id != round_key_id(key):
        raise RemoteError("envelope: is sealed under another key")
    return open_content(envelope, key, header)


def seal_content(parts: Sequence[Content], content_key: bytes, header: Header) -> bytes:
    """Return an envelope. Nothing in it is random, so that test vectors can fix its bytes.

    It takes no memory but the envelope's own, and goes chunk by chunk, so that other threads can run meanwhile.

    Args:
        content_key: 32 bytes, wrapped in the header or known to the recipient.
        header: its salt must be fresh.
    """
    length = sum(map(len, parts))
    cipher = ChunkCipher(content_key, header, length)
    buffer = blank(header.size + sealed_length(length))
    buffer.write(format_header(header))
    for number, chunk in enumerate(chunks_of(parts)):
        buffer.write(cipher.seal(number, chunk))
    return buffer.getvalue()


def open_content(envelope: Content, content_key: bytes, header: Header) -> bytes:
    """Return the payload of an envelope whose parsed header and content key are these. Raises RemoteError."""
    sealed = memoryview(envelope)[header.size :]
    length = payload_length(len(sealed))
    cipher = ChunkCipher(content_key, header, length)
    buffer = blank(length)
    for number, start in enumerate(range(0, len(sealed), SEALED_CHUNK)):
        buffer.write(cipher.open(number, sealed[start : start + SEALED_CHUNK]))
    return buffer.getvalue()
