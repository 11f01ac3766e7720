"""The lock on a directory of ledgers, which the trainer's processes share."""

import contextlib
import fcntl
import os
import time
from collections.abc import Iterator
from pathlib import Path

from appliance.common.errors import StateError
from appliance.system.files import prepare_directory, state_errors

TIMEOUT_S = 600.0
"""The holder may be calibrating a study's noise."""
_RETRY_S = 0.05


@contextlib.contextmanager
def lock_ledgers(directory: Path) -> Iterator[None]:
    """Exclude all other threads and processes. The lock is not reentrant. Raises StateError."""
    if not directory.is_dir():  # preparing an existing directory would remove the holder's temporary file
        prepare_directory(directory)
    with state_errors("lock", directory):
        descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)

    with contextlib.ExitStack() as stack:
        stack.callback(os.close, descriptor)
        deadline = time.monotonic() + TIMEOUT_S
        while not _try_lock(descriptor, directory):
            if time.monotonic() > deadline:
                raise StateError(
                    f"another process has locked {directory} for {TIMEOUT_S:g} s", remedy="restart the trainer"
                )
            time.sleep(_RETRY_S)

        stack.callback(fcntl.flock, descriptor, fcntl.LOCK_UN)  # a forked child would keep the lock
        yield


def _try_lock(descriptor: int, directory: Path) -> bool:
    with state_errors("lock", directory):
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return False
    return True
