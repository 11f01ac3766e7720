"""Reads operator-provided files and the node's secret seed. Secrets must be accessible only to their owner."""

import secrets
import stat
from pathlib import Path

from appliance.common.errors import OperatorError
from appliance.system.files import quarantine, write_atomically

_GROUP_OR_WORLD = stat.S_IRWXG | stat.S_IRWXO


def read_secret(path: Path) -> bytes:
    """Read a secret file.

    Raises:
        OperatorError: it is unreadable, or has group or world permissions.
    """
    content = read_file(path)
    if path.stat().st_mode & _GROUP_OR_WORLD:
        raise OperatorError(
            f"{path}: this secret is accessible to other users", remedy="run", command=["chmod", "600", path]
        )
    return content


def read_file(path: Path) -> bytes:
    """Read one of the node's identity files. Raises OperatorError if it is unreadable."""
    try:
        return path.read_bytes()
    except FileNotFoundError:
        raise OperatorError(
            f"{path}: is missing", remedy="create it with p2pfl-node init, or pki csr and pki issue"
        ) from None
    except OSError as error:
        raise OperatorError(f"{path}: can't be read ({error.strerror})", remedy="check its owner and mode") from None


SEED_BYTES = 32


def load_or_create_seed(path: Path) -> bytes:
    """Return the node's 32-byte secret seed, generating it (mode 0600) at first use.

    A file of the wrong length is quarantined and replaced.

    Raises:
        OperatorError: the file is accessible to other users, or can't be read or written.
    """
    if path.exists():
        content = read_secret(path)
        if len(content) == SEED_BYTES:
            return content
        quarantine(path)

    content = secrets.token_bytes(SEED_BYTES)
    write_atomically(path, content, mode=0o600)
    return content
