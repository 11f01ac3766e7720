"""Encrypts a pulled model inside TLS under an ML-KEM-768 secret, against a future quantum computer.

TLS authenticates both sides, and the model's digest authenticates the content, so AES-256-CTR suffices. Each response
has its own key.
"""

from cryptography.hazmat.primitives.asymmetric.mlkem import MLKEM768PrivateKey, MLKEM768PublicKey
from cryptography.hazmat.primitives.ciphers import Cipher, CipherContext
from cryptography.hazmat.primitives.ciphers.algorithms import AES
from cryptography.hazmat.primitives.ciphers.modes import CTR
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from appliance.common.errors import RemoteError

CIPHERTEXT_BYTES = 1088


def encapsulate(kem_key: bytes) -> tuple[bytes, CipherContext]:
    """Return the ML-KEM ciphertext and the cipher for one response. Raises RemoteError if the key is invalid."""
    try:
        secret, ciphertext = MLKEM768PublicKey.from_public_bytes(kem_key).encapsulate()
    except ValueError:
        raise RemoteError("requested a model without a valid ML-KEM key; compare envelopes.seal") from None
    return ciphertext, _cipher(secret)


def decapsulate(key: MLKEM768PrivateKey, ciphertext: bytes) -> CipherContext:
    """Return the cipher for the response that begins with this ciphertext."""
    return _cipher(key.decapsulate(ciphertext))


def _cipher(secret: bytes) -> CipherContext:
    """Return the AES-256-CTR cipher for an ML-KEM secret. In this mode, decrypting is the same as encrypting."""
    hkdf = HKDF(SHA256(), length=32, salt=None, info=b"p2pfl-node/blob/1")
    key = hkdf.derive(secret)
    zero_nonce = bytes(16)  # the key is used for one response only
    return Cipher(AES(key), CTR(zero_nonce)).encryptor()
