"""The child process of ``key_pool``: writes one RSA key to stdout for each byte on stdin.

The byte is the kind of key, ``LONG`` or ``SHORT``. The node requests keys when it is busy, such as at the end of a
round, so the child waits until no request has arrived for ``IDLE_DELAY_S``. An uppercase byte marks an urgent request:
that key and all earlier ones are generated immediately.

Each key is written as its kind, its length (4 bytes, big-endian) and its PKCS #8 DER, to a pipe that only parent and
child hold. The child exits at end of input, so it outlives its parent by at most one key generation.
"""

import os
import select
import signal
import sys
from collections import deque

from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import rsa

NICENESS = 5
"""The same niceness as the trainer's: heartbeats take priority, but a round still gets its key in time (see
``key_pool``)."""
LONG = b"l"
SHORT = b"s"
SHORT_BITS = 2048
IDLE_DELAY_S = 1.0
_READ_SIZE = 4096


def main() -> None:
    """Serve key requests. The only command-line argument is the size of long keys in bits."""
    bits = {LONG: int(sys.argv[1]), SHORT: SHORT_BITS}
    os.nice(NICENESS)
    # Ctrl-C and systemd signal all of the node's processes, but only the parent should end this one.
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    signal.signal(signal.SIGTERM, signal.SIG_IGN)

    pending: deque[bytes] = deque()
    delay_s = 0.0
    while True:
        timeout_s = delay_s if pending else None
        readable, _, _ = select.select([sys.stdin], [], [], timeout_s)
        if readable:
            requests = os.read(sys.stdin.fileno(), _READ_SIZE)
            if not requests:
                return
            pending.extend(bytes([kind]) for kind in requests.lower())
            is_urgent = not requests.islower()
            delay_s = 0.0 if is_urgent else IDLE_DELAY_S
            continue

        kind = pending.popleft()
        try:
            _generate_key(kind, bits[kind])
        except BrokenPipeError:
            return
        delay_s = 0.0  # the other pending keys follow at once


def _generate_key(kind: bytes, bits: int) -> None:
    """Generate an RSA key, and write it to stdout."""
    key = rsa.generate_private_key(public_exponent=65537, key_size=bits)
    der = key.private_bytes(serialization.Encoding.DER, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    length = len(der).to_bytes(4, "big")
    os.write(sys.stdout.fileno(), kind + length + der)


if __name__ == "__main__":
    main()
