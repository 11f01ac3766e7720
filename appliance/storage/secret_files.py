"""Reads files that an operator provides. Errors say what to do. Secrets must be readable by their owner only."""

import secrets
import stat
from pathlib import Path

from appliance.common.errors import OperatorError
from appliance.storage.files import set_aside, write_atomically

_OTHERS = stat.S_IRWXG | stat.S_IRWXO


def read_guarded(path: Path) -> bytes:
    """Read a secret file.

    Raises:
        OperatorError: it can't be read, or others than its owner can read it too.
    """
    content = read_file(path)
    if path.stat().st_mode & _OTHERS:
        raise OperatorError(f"{path}: others than its owner may read this secret; run: chmod 600 {path}")
    return content


def read_file(path: Path) -> bytes:
    """Read a file of the node's identity. Raises OperatorError if it can't be read."""
    try:
        return path.read_bytes()
    except FileNotFoundError:
        raise OperatorError(f"{path}: is missing; p2pfl-node init makes it, or pki csr and pki issue do") from None
    except OSError as error:
        raise OperatorError(f"{path}: can't be read ({error.strerror}); check its owner and mode") from None


# A secret that only this node has, made at its first start.


SEED_BYTES = 32


def seed(path: Path) -> bytes:
    """Return the 32 bytes in a file of mode 0600. Makes a missing file; sets a file of another length aside.

    Raises:
        OperatorError: others may read it, or it can't be read or written.
    """
    if path.exists():
        content = read_guarded(path)
        if len(content) == SEED_BYTES:
            return content
        set_aside(path)
    content = secrets.token_bytes(SEED_BYTES)
    write_atomically(path, content, 0o600)
    return content
