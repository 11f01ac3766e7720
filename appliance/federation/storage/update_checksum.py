"""The checksum that names the file of a large update. Unlike a model's digest, it never leaves its node."""

import os

from cryptography.hazmat.primitives.ciphers import Cipher
from cryptography.hazmat.primitives.ciphers.algorithms import AES
from cryptography.hazmat.primitives.ciphers.modes import GCM

from appliance.common.ids import Digest
from appliance.common.zero_copy import Buffer, BytesLike, read_chunks

_KEY_BYTES = 16
_NONCE = bytes(12)
"""A fixed nonce is safe, because each key covers only one file."""


class UpdateChecksum:
    """GMAC (NIST SP 800-38D), which detects damage in less than half the time of SHA-256.

    The checksum is the key followed by the tag, and has the length of a digest. The key is random, so that no program
    can craft an update that takes the name of another.
    """

    def __init__(self, key: bytes | None = None) -> None:
        self._key = key or os.urandom(_KEY_BYTES)
        self._gmac = Cipher(AES(self._key), GCM(_NONCE)).encryptor()

    def update(self, chunk: BytesLike, /) -> None:
        """Add the next chunk of the file."""
        self._gmac.authenticate_additional_data(chunk)

    def hexdigest(self) -> str:
        """Return the checksum. Call this only once."""
        self._gmac.finalize()
        return (self._key + self._gmac.tag).hex()


def has_checksum(content: Buffer, name: Digest) -> bool:
    """Return whether the digits of ``name`` are a checksum of the content."""
    _, _, digits = name.partition(":")
    checksum = UpdateChecksum(key=bytes.fromhex(digits)[:_KEY_BYTES])
    for chunk in read_chunks(content):
        checksum.update(chunk)
    return checksum.hexdigest() == digits
