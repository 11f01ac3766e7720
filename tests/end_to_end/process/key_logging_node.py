"""A node that logs the private keys that it generates, for the test that searches for them on the wire.

Runs like ``p2pfl-node``. It writes p, q and d of each RSA key, in hex, to ``keys.txt`` next to its configuration.
"""

import sys
from pathlib import Path
from unittest.mock import patch

from cryptography.hazmat.primitives.asymmetric.rsa import RSAPrivateKey

from appliance.cli.main import main
from appliance.cluster.crypto.envelope.key_pool import RsaKeyPool

_FILE = Path(sys.argv[-1]).with_name("keys.txt")
_acquire = RsaKeyPool._acquire


def _spy(pool: RsaKeyPool, kind: bytes) -> RSAPrivateKey:
    key = _acquire(pool, kind)
    numbers = key.private_numbers()
    size = key.key_size // 8
    lines = [number.to_bytes(size, "big").lstrip(b"\0").hex() for number in (numbers.p, numbers.q, numbers.d)]
    with _FILE.open("ab", buffering=0) as file:
        file.write("".join(f"{line}\n" for line in lines).encode())
    return key


if __name__ == "__main__":
    _FILE.touch(0o600)  # under secure aggregation a follower may never take a key
    with patch.object(RsaKeyPool, "_acquire", _spy):
        main()
