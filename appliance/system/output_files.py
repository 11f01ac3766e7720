"""Writes a file that a user has named."""

import contextlib
import os
import secrets
import stat
from collections.abc import Iterator
from pathlib import Path

from appliance.system.files import replace_durably


@contextlib.contextmanager
def replacing(target: Path) -> Iterator[Path]:
    """Yield a path to write to. The written file replaces ``target`` once the block has ended without an error."""
    if target.exists() and not target.is_file():  # a pipe or a device can't be replaced, so it is written directly
        yield target
        return

    target = target.resolve()
    temporary = target.with_name(f".{secrets.token_hex(8)}.tmp")
    temporary.touch(exist_ok=False)
    try:
        if target.exists():
            mode = stat.S_IMODE(target.stat().st_mode)
            temporary.chmod(mode)

        yield temporary

        with temporary.open("rb") as file:
            os.fsync(file.fileno())
        replace_durably(temporary, target)
    finally:
        temporary.unlink(missing_ok=True)
