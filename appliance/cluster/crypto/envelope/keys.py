"""Envelope keys, their ids and encodings, and content key wrapping with RSA-OAEP or RSA-OAEP plus ML-KEM-768.

A public key is encoded as the DER (SubjectPublicKeyInfo) of its RSA key, which is self-delimiting. The hybrid suite
appends the 1184 bytes of the ML-KEM key (FIPS 203).

In the hybrid suite, HKDF derives the content key from an RSA secret and an ML-KEM secret, bound to the recipient's key
and the ciphertexts. It stays secure if either a quantum computer breaks RSA or a flaw is found in the newer ML-KEM.

A participant's encrypted request to the aggregator contains a single-use public key (the reply key) and 32 random bytes
(the reply secret). The content key of the reply depends on both. To read a reply, an attacker must therefore break both
the reply key and the aggregator's key.
"""

import hashlib
import os
from dataclasses import dataclass, field
from functools import cached_property
from typing import Literal

from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric.mlkem import MLKEM768PrivateKey, MLKEM768PublicKey
from cryptography.hazmat.primitives.asymmetric.padding import MGF1, OAEP
from cryptography.hazmat.primitives.asymmetric.rsa import RSAPrivateKey, RSAPublicKey
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from appliance.cluster.crypto.envelope.header import KEM_BYTES
from appliance.common.errors import RemoteError

Suite = Literal["rsa", "rsa+mlkem768"]
"""The key wrapping algorithms, set cluster-wide by ``envelopes.seal``."""

RSA_SIZES = (2048, 3072, 4096)
ROUND_KEY_BYTES = 32
REPLY_SECRET_BYTES = 32
_PUBLIC_EXPONENT = 65537
_ROUND_KEY_ID_LABEL = b"p2pfl-node/round-key-id/1\x00"
_DER_HEADER_BYTES = 4
"""Length of the SEQUENCE tag and its length field, which is the same from RSA-2048 to RSA-4096."""


@dataclass(frozen=True)
class RecipientKey:
    """A recipient's public key.

    Attributes:
        kem: the ML-KEM key in the hybrid suite, otherwise None.
        secret: for a reply key, the reply secret, which both sides know and decryption also needs. Otherwise empty.
    """

    rsa: RSAPublicKey
    kem: MLKEM768PublicKey | None = None
    secret: bytes = field(default=b"", repr=False)

    @cached_property
    def encoding(self) -> bytes:
        """The key's wire encoding."""
        encoding = public_der(self.rsa)
        if self.kem is not None:
            encoding += self.kem.public_bytes_raw()
        return encoding

    @cached_property
    def id(self) -> bytes:
        """The key's id: 32 bytes, SHA-256 of its encoding."""
        return public_key_id(self.encoding)


@dataclass(frozen=True)
class PrivateKey:
    """A recipient's private key. ``secret`` is the same as in its ``RecipientKey``."""

    rsa: RSAPrivateKey
    kem: MLKEM768PrivateKey | None = None
    secret: bytes = field(default=b"", repr=False)

    @cached_property
    def recipient(self) -> RecipientKey:
        """The corresponding public key."""
        rsa = self.rsa.public_key()
        kem = None if self.kem is None else self.kem.public_key()
        return RecipientKey(rsa=rsa, kem=kem, secret=self.secret)


def build_private_key(rsa: RSAPrivateKey, suite: Suite, secret: bytes = b"") -> PrivateKey:
    """Build a private key from a fresh RSA key and an optional reply secret. The hybrid suite adds an ML-KEM key."""
    kem = MLKEM768PrivateKey.generate() if suite == "rsa+mlkem768" else None
    return PrivateKey(rsa=rsa, kem=kem, secret=secret)


def public_der(key: RSAPrivateKey | RSAPublicKey) -> bytes:
    """Encode an RSA public key as DER (SubjectPublicKeyInfo)."""
    public = key.public_key() if isinstance(key, RSAPrivateKey) else key
    return public.public_bytes(serialization.Encoding.DER, serialization.PublicFormat.SubjectPublicKeyInfo)


def load_recipient(encoding: bytes, suite: Suite, secret: bytes = b"") -> RecipientKey:
    """Parse a peer's public key. For a reply key, ``secret`` is the accompanying reply secret.

    Raises:
        RemoteError: the key is invalid or does not use the cluster's suite. This check prevents downgrade attacks.
    """
    sequence_length = int.from_bytes(encoding[2:_DER_HEADER_BYTES], "big")  # the header's last two bytes
    der_end = _DER_HEADER_BYTES + sequence_length
    der = encoding[:der_end]
    kem_key = encoding[der_end:]

    key_suite = "rsa+mlkem768" if kem_key else "rsa"
    if key_suite != suite:
        raise RemoteError(f"public key: does not use this cluster's suite {suite}")

    try:
        rsa = load_rsa_public_key(der)
        kem = MLKEM768PublicKey.from_public_bytes(kem_key) if kem_key else None
        return RecipientKey(rsa=rsa, kem=kem, secret=secret)
    except ValueError:
        raise RemoteError("public key: its ML-KEM part is not valid") from None


def load_rsa_public_key(der: bytes) -> RSAPublicKey:
    """Parse a peer's RSA key.

    Raises:
        RemoteError: it is not a DER-encoded RSA key of 2048, 3072 or 4096 bits with exponent 65537. An unusual
            exponent could make every encryption slow.
    """
    try:
        key = serialization.load_der_public_key(der)
    except (ValueError, UnsupportedAlgorithm):
        raise RemoteError("public key: is not valid DER") from None
    if not isinstance(key, RSAPublicKey) or key.key_size not in RSA_SIZES:
        raise RemoteError("public key: is not RSA of 2048, 3072 or 4096 bits")

    numbers = key.public_numbers()
    if numbers.e != _PUBLIC_EXPONENT:
        raise RemoteError("public key: its exponent is not 65537")
    if numbers.n % 2 == 0:  # the library loads such a key, but fails to encrypt with it
        raise RemoteError("public key: its modulus is even")
    return key


def public_key_id(encoding: bytes) -> bytes:
    """Return the id of a public key: 32 bytes, SHA-256 of its encoding."""
    return hashlib.sha256(encoding).digest()


def round_key_id(key: bytes) -> bytes:
    """Return the id of a round key: 32 bytes, SHA-256 of a label and the key. It does not reveal the key."""
    return hashlib.sha256(_ROUND_KEY_ID_LABEL + key).digest()


CONTENT_KEY_BYTES = 32
OAEP_LABEL = b"p2pfl-node/content-key/1"
HYBRID_LABEL = b"p2pfl-node/hybrid-key/1\x00"
REPLY_LABEL = b"p2pfl-node/reply-key/1\x00"
_OAEP = OAEP(mgf=MGF1(hashes.SHA256()), algorithm=hashes.SHA256(), label=OAEP_LABEL)


def wrap(recipient: RecipientKey) -> tuple[bytes, bytes]:
    """Generate a content key. Return it and its wrapped form, which only the recipient can unwrap."""
    secret = os.urandom(CONTENT_KEY_BYTES)
    wrapped = recipient.rsa.encrypt(secret, _OAEP)

    kem_secret = b""
    if recipient.kem is not None:
        kem_secret, kem_ciphertext = recipient.kem.encapsulate()
        wrapped += kem_ciphertext

    content_key = _derive_content_key(secret, kem_secret, recipient, wrapped)
    return content_key, wrapped


def unwrap(wrapped: bytes, key: PrivateKey) -> bytes:
    """Recover a content key from its wrapped form.

    Raises:
        RemoteError: it was wrapped with another suite, or fails to decrypt.
    """
    rsa_bytes = len(wrapped)
    if key.kem is not None:
        rsa_bytes -= KEM_BYTES
    if rsa_bytes != key.rsa.key_size // 8:
        raise RemoteError("envelope: its wrapped key has the wrong length for this key")

    try:
        secret = key.rsa.decrypt(wrapped[:rsa_bytes], _OAEP)
    except ValueError:
        raise RemoteError("envelope: its wrapped key is not authentic") from None
    if len(secret) != CONTENT_KEY_BYTES:
        raise RemoteError("envelope: its content key has a wrong length")

    # ML-KEM rejects implicitly: a modified ciphertext yields a different secret, and the chunks fail authentication.
    kem_secret = b""
    if key.kem is not None:
        kem_secret = key.kem.decapsulate(wrapped[rsa_bytes:])
    return _derive_content_key(secret, kem_secret, key.recipient, wrapped)


def _derive_content_key(secret: bytes, kem_secret: bytes, recipient: RecipientKey, wrapped: bytes) -> bytes:
    """Derive the content key by mixing in the ML-KEM secret and then the reply secret, where present."""
    transcript_hash = hashlib.sha256(recipient.encoding + wrapped).digest()
    key = secret
    if kem_secret:
        key = _hkdf(key + kem_secret, info=HYBRID_LABEL + transcript_hash)
    if recipient.secret:
        key = _hkdf(key + recipient.secret, info=REPLY_LABEL + transcript_hash)
    return key


def _hkdf(key_material: bytes, info: bytes) -> bytes:
    hkdf = HKDF(algorithm=hashes.SHA256(), length=CONTENT_KEY_BYTES, salt=None, info=info)
    return hkdf.derive(key_material)
