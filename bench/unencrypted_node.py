"""Runs ``p2pfl-node`` with the sealed exchange's encryption stubbed out.

Only for ``bench.exchanges``. TLS between the nodes and all other parts of a round are unchanged.
"""

import functools
from unittest.mock import patch

from cryptography.hazmat.primitives.asymmetric import rsa

from appliance.cli.main import main
from appliance.cluster.crypto.envelope import seal
from appliance.cluster.crypto.envelope.key_pool import RsaKeyPool
from appliance.cluster.crypto.envelope.keys import PrivateKey, RecipientKey
from appliance.cluster.crypto.envelope.stream import TAG_BYTES, ChunkCipher
from appliance.common.zero_copy import BytesLike


@functools.cache
def _key() -> rsa.RSAPrivateKey:
    """Return the single RSA key that this node reuses for everything."""
    return rsa.generate_private_key(65537, 2048)


def _wrap(recipient: RecipientKey) -> tuple[bytes, bytes]:
    return bytes(32), bytes(recipient.rsa.key_size // 8)


def _unwrap(_: bytes, __: PrivateKey) -> bytes:
    return bytes(32)


def _seal(_: ChunkCipher, __: int, chunk: BytesLike) -> bytes:
    return bytes(chunk) + bytes(TAG_BYTES)


def _open(_: ChunkCipher, __: int, sealed: BytesLike) -> bytes:
    return bytes(sealed[:-TAG_BYTES])


if __name__ == "__main__":
    with (
        patch.object(RsaKeyPool, "_acquire", lambda _, __: _key()),
        patch.object(RsaKeyPool, "_run", lambda _: None),
        patch.object(seal, "wrap", _wrap),
        patch.object(seal, "unwrap", _unwrap),
        patch.object(ChunkCipher, "seal", _seal),
        patch.object(ChunkCipher, "open", _open),
    ):
        main()
