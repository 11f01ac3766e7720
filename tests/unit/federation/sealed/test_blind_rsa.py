"""RSA blind signatures, against the vectors of RFC 9474 and against the library."""

import hashlib
import json
import secrets
from pathlib import Path

import pytest
from cryptography.hazmat.primitives.asymmetric import rsa

from appliance.common.errors import RemoteError
from appliance.federation.sealed import blind_rsa

VECTORS = Path(__file__).parents[3] / "compatibility/vectors" / "blind_rsa.json"
KEY = rsa.generate_private_key(65537, 2048)
PUBLIC = KEY.public_key()
MESSAGE, SALT = b"m" * 40, b"s" * blind_rsa.SALT_BYTES
FACTOR = bytes(range(256)) + b"f" * blind_rsa.FACTOR_MARGIN_BYTES


def _vector() -> dict[str, str]:
    vector: dict[str, str] = json.loads(VECTORS.read_text())
    return vector


def _private_key(vector: dict[str, str]) -> rsa.RSAPrivateKey:
    p, q, e = (int(vector[name], 16) for name in "pqe")
    d = pow(e, -1, (p - 1) * (q - 1))
    public = rsa.RSAPublicNumbers(e, p * q)
    numbers = rsa.RSAPrivateNumbers(p, q, d, d % (p - 1), d % (q - 1), pow(q, -1, p), public)
    return numbers.private_key()


@pytest.mark.slow
def test_blind_signature_matches_rfc_9474_vector() -> None:
    vector = _vector()
    key = _private_key(vector)
    n, size = key.public_key().public_numbers().n, 512
    message, salt = bytes.fromhex(vector["prepared_message"]), bytes.fromhex(vector["salt"])
    # The factor whose inverse the RFC gives; a factor's bytes are reduced to 1 to n - 1.
    factor = (pow(int(vector["inverse"], 16), -1, n) - 1).to_bytes(size + blind_rsa.FACTOR_MARGIN_BYTES, "big")
    blinded = blind_rsa.blind(message, salt, factor, key.public_key())
    assert blinded.hex() == vector["blinded_message"]
    signature = blind_rsa.blind_sign(blinded, key, secrets.token_bytes)
    assert signature.hex() == vector["blind_signature"]
    assert blind_rsa.finalize(message, signature, factor, key.public_key()).hex() == vector["signature"]


@pytest.mark.slow
def test_finalized_signature_verifies_as_rsassa_pss_for_each_key_size() -> None:
    for bits in (2048, 2049, 2055, 3072):  # also where the encoded message is a byte shorter than the modulus
        key = rsa.generate_private_key(65537, bits)
        factor = secrets.token_bytes(-(-bits // 8) + blind_rsa.FACTOR_MARGIN_BYTES)
        blinded = blind_rsa.blind(MESSAGE, SALT, factor, key.public_key())
        signature = blind_rsa.blind_sign(blinded, key, secrets.token_bytes)
        blind_rsa.verify(MESSAGE, blind_rsa.finalize(MESSAGE, signature, factor, key.public_key()), key.public_key())


def test_finalize_rejects_invalid_blind_signature() -> None:
    blinded = blind_rsa.blind(MESSAGE, SALT, FACTOR, PUBLIC)
    signature = blind_rsa.blind_sign(blinded, KEY, secrets.token_bytes)
    wrong = bytes([signature[0] ^ 1]) + signature[1:]
    for reply in (wrong, bytes(256), b"\xff" * 256):
        with pytest.raises(RemoteError, match="signature is not valid"):
            blind_rsa.finalize(MESSAGE, reply, FACTOR, PUBLIC)


@pytest.mark.parametrize(
    "number",
    [0, 1, PUBLIC.public_numbers().n - 1, PUBLIC.public_numbers().n, 2**2048 - 1],
    ids=["0", "1", "n - 1", "n", "all bits"],
)
def test_signer_rejects_trivial_or_out_of_range_blinded_message(number: int) -> None:
    with pytest.raises(RemoteError, match="not a blinded message"):
        blind_rsa.blind_sign(number.to_bytes(256, "big"), KEY, secrets.token_bytes)


def test_signer_rejects_wrong_length_or_message_not_coprime_to_modulus() -> None:
    for blinded in (b"", bytes(255), b"\x02" * 257, (3 * KEY.private_numbers().p).to_bytes(256, "big")):
        with pytest.raises(RemoteError, match="not a blinded message"):
            blind_rsa.blind_sign(blinded, KEY, secrets.token_bytes)


@pytest.mark.slow
def test_tokens_are_unlinkable_to_blinded_messages() -> None:
    """Some blinding factor links every blinded message to every token, so the signer can't tell which pair is real."""
    public = PUBLIC.public_numbers()
    seen, tokens = [], []
    for member in range(4):
        factor = hashlib.shake_256(bytes([member])).digest(256 + blind_rsa.FACTOR_MARGIN_BYTES)
        message = bytes([member]) * 40
        seen.append(blind_rsa.blind(message, SALT, factor, PUBLIC))
        tokens.append((message, int.from_bytes(blind_rsa.emsa_pss_encode(message, SALT, 2047), "big")))
    for blinded in seen:
        for _, encoded in tokens:
            # blinded = encoded * r^e: r is the e-th root of their quotient, and every number has one.
            quotient = int.from_bytes(blinded, "big") * pow(encoded, -1, public.n) % public.n
            r = pow(quotient, KEY.private_numbers().d, public.n)
            assert encoded * pow(r, public.e, public.n) % public.n == int.from_bytes(blinded, "big")
