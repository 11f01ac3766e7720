"""A node that writes down the private keys that it makes, for the test that looks for them on the wire.

As ``p2pfl-node``; the file ``keys.txt`` beside its configuration gets a line in hex for each number of each RSA key.
"""

import sys
from pathlib import Path
from unittest.mock import patch

from cryptography.hazmat.primitives.asymmetric.rsa import RSAPrivateKey

from appliance.cli.main import main
from appliance.crypto.envelope.key_pool import RsaKeyPool

_FILE = Path(sys.argv[-1]).with_name("keys.txt")
_take = RsaKeyPool._acquire


def _spy(pool: RsaKeyPool, kind: bytes) -> RSAPrivateKey:
    key = _take(pool, kind)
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
