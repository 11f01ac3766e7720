"""RSA blind signatures: RSABSSA-SHA384-PSS-Randomized of RFC 9474, section 5.

The results are ordinary RSASSA-PSS signatures, which the ``cryptography`` library verifies. The library does not offer
the raw RSA operation that blinding needs, so this module uses Python integers. ``pow`` is not constant-time, so the
signer blinds its input with a random factor of its own to keep the timing from leaking the key.
"""

import hashlib
import math

from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric.padding import MGF1, PSS
from cryptography.hazmat.primitives.asymmetric.rsa import RSAPrivateKey, RSAPublicKey
from cryptography.hazmat.primitives.hashes import SHA384

from appliance.common.errors import RemoteError
from appliance.common.random import RandomBytes

SALT_BYTES = 48
"""PSS salt length, equal to the hash length (RFC 9474, section 5)."""


FACTOR_MARGIN_BYTES = 16
"""Extra random bytes beyond the modulus length, so that a reduced blinding factor is uniform to within 2**-128."""

_HASH = SHA384()
_HASH_BYTES = 48
_PSS = PSS(mgf=MGF1(_HASH), salt_length=SALT_BYTES)


def blind(message: bytes, salt: bytes, factor: bytes, key: RSAPublicKey) -> bytes:
    """Blind a prepared message for the signer (``Blind``, section 4.2).

    Args:
        message: begins with 32 random bytes, which make it unguessable (``Prepare``, section 4.1).
        salt: ``SALT_BYTES`` random bytes.
        factor: random bytes for the blinding factor, ``FACTOR_MARGIN_BYTES`` longer than the modulus.

    Raises:
        RemoteError: the modulus is not coprime with the encoded message, so the key is not a valid RSA key.
    """
    public = key.public_numbers()
    encoded_message = emsa_pss_encode(message, salt, bits=key.key_size - 1)
    number = int.from_bytes(encoded_message, "big")
    if math.gcd(number, public.n) != 1:
        raise RemoteError("token: the aggregator's token key is not an RSA key")

    blinding_factor = _blinding_factor(factor, public.n)
    blinded = number * pow(blinding_factor, public.e, public.n) % public.n
    return blinded.to_bytes(_modulus_bytes(key), "big")


def finalize(message: bytes, blind_signature: bytes, factor: bytes, key: RSAPublicKey) -> bytes:
    """Unblind and verify a blind signature (``Finalize``, section 4.4).

    Raises:
        RemoteError: the result is not a valid signature of the message that was blinded with this factor.
    """
    n = key.public_numbers().n
    try:
        inverse = pow(_blinding_factor(factor, n), -1, n)
    except ValueError:
        raise RemoteError("token: the aggregator's token key is not an RSA key") from None

    unblinded = int.from_bytes(blind_signature, "big") * inverse % n
    signature = unblinded.to_bytes(_modulus_bytes(key), "big")
    verify(message, signature, key)
    return signature


def blind_sign(blinded: bytes, key: RSAPrivateKey, random: RandomBytes) -> bytes:
    """Sign a blinded message (``BlindSign``, section 4.3).

    Raises:
        RemoteError: the input is not a valid blinded message.
    """
    public = key.public_key().public_numbers()
    n = public.n
    e = public.e
    modulus_bytes = _modulus_bytes(key)

    number = int.from_bytes(blinded, "big")
    is_in_range = len(blinded) == modulus_bytes and 1 < number < n - 1
    if not is_in_range or math.gcd(number, n) != 1:
        raise RemoteError("token: the request is not a blinded message")

    # Blind the input once more, so that the timing of the private operation does not leak the key.
    random_bytes = random(modulus_bytes + FACTOR_MARGIN_BYTES)
    factor = _blinding_factor(random_bytes, n)
    reblinded = number * pow(factor, e, n) % n
    reblinded_signature = _rsasp1(reblinded, key)
    signature = reblinded_signature * pow(factor, -1, n) % n

    # A faulty signature would leak the private key (RFC 9474, section 4.3, step 4).
    if pow(signature, e, n) != number:
        raise ArithmeticError("a blind signature does not verify: this machine may have a hardware fault")
    return signature.to_bytes(modulus_bytes, "big")


def verify(message: bytes, signature: bytes, key: RSAPublicKey) -> None:
    """Verify the signature of a prepared message (section 4.5). Raises RemoteError if it is invalid."""
    try:
        key.verify(signature, message, _PSS, _HASH)
    except InvalidSignature:
        raise RemoteError("token: its signature is not valid for this round") from None


def emsa_pss_encode(message: bytes, salt: bytes, bits: int) -> bytes:
    """Return EMSA-PSS-ENCODE (RFC 8017, section 9.1.1) of a message, for a modulus of ``bits`` + 1 bits."""
    size = math.ceil(bits / 8)
    message_hash = hashlib.sha384(message).digest()
    salted_hash = hashlib.sha384(bytes(8) + message_hash + salt).digest()

    padding = bytes(size - SALT_BYTES - _HASH_BYTES - 2)  # the two other bytes are 0x01 and 0xbc
    block = padding + b"\x01" + salt
    mask = _mgf1(salted_hash, len(block))
    masked_block = bytearray(byte ^ mask_byte for byte, mask_byte in zip(block, mask, strict=True))

    unused_bits = 8 * size - bits
    masked_block[0] &= 0xFF >> unused_bits
    return bytes(masked_block) + salted_hash + b"\xbc"


def _mgf1(seed: bytes, length: int) -> bytes:
    """Return MGF1 (RFC 8017, appendix B.2.1)."""
    block_count = math.ceil(length / _HASH_BYTES)
    mask = b""
    for counter in range(block_count):
        counter_bytes = counter.to_bytes(4, "big")
        mask += hashlib.sha384(seed + counter_bytes).digest()
    return mask[:length]


def _blinding_factor(factor: bytes, n: int) -> int:
    """Map random bytes to an integer from 1 to n - 1."""
    return int.from_bytes(factor, "big") % (n - 1) + 1


def _modulus_bytes(key: RSAPublicKey | RSAPrivateKey) -> int:
    return math.ceil(key.key_size / 8)


def _rsasp1(number: int, key: RSAPrivateKey) -> int:
    """Compute RSASP1 with the Chinese remainder theorem (RFC 8017, section 5.2.1)."""
    numbers = key.private_numbers()
    p = numbers.p
    q = numbers.q
    dp = numbers.dmp1
    dq = numbers.dmq1
    q_inv = numbers.iqmp

    s2 = pow(number % q, dq, q)
    s1 = pow(number % p, dp, p)
    h = (s1 - s2) * q_inv % p
    return s2 + q * h
