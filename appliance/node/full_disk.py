"""Full-disk handling: the node pauses, reports the reason to every API request, and restarts once there is space.

The process does not exit. systemd would restart it every few seconds, and ``status`` could not name the cause.
"""

import asyncio
import contextlib
import logging
import os
import tempfile
from collections.abc import Awaitable, Callable
from pathlib import Path

from appliance.common.errors import DiskFullError, NodeGoneError, StateError
from appliance.system.files import write_fully
from appliance.system.sd_notify import Notifier

PROBE_INTERVAL_S = 5.0
PROBE_BYTES = 8 * 2**20
"""Free space required for a restart: enough for a model of the size in Behera et al. and the next log entries."""

log = logging.getLogger(__name__)


async def run_with_full_disk_retry(
    run: Callable[[], Awaitable[None]],
    *,
    state: Path,
    set_unavailable: Callable[[str, str], None],
    stop: asyncio.Event,
    notifier: Notifier,
) -> None:
    """Run the node until ``stop`` is set. Whenever its disk fills up, wait for space and run it again.

    Args:
        set_unavailable: sets the message and the kind of error with which the operator API answers meanwhile.
    """
    while True:
        try:
            await run()
            return
        except DiskFullError as error:
            reason = str(error)

        log.error("%s; this node is waiting for space and will resume automatically", reason)
        notifier.status(f"waiting: {reason}")
        # Report readiness, or systemd would kill the process when its start timeout expires.
        notifier.ready()
        set_unavailable(f"{reason}; this node is waiting for space and will resume automatically", DiskFullError.kind)

        await _wait_for_space(state, stop, notifier)
        if stop.is_set():
            return

        log.info("disk space is available again: starting")
        set_unavailable("the node is starting", NodeGoneError.kind)


async def _wait_for_space(state: Path, stop: asyncio.Event, notifier: Notifier) -> None:
    while not stop.is_set():
        if await asyncio.to_thread(has_space, state):
            return

        notifier.ping_watchdog()
        interval_s = PROBE_INTERVAL_S
        if notifier.watchdog_interval_s:
            interval_s = min(interval_s, notifier.watchdog_interval_s)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(interval_s):
                await stop.wait()


def has_space(directory: Path) -> bool:
    """Return whether a file of ``PROBE_BYTES`` fits. Writes a temporary file, since only that detects a quota.

    Raises StateError if the directory is not writable for another reason.
    """
    try:
        with tempfile.TemporaryFile(prefix=".space.", dir=directory, buffering=0) as file:
            write_fully(file.fileno(), bytes(PROBE_BYTES))
            os.fsync(file.fileno())
    except OSError as error:
        if DiskFullError.is_cause_of(error):
            return False
        reason = error.strerror or error
        raise StateError(f"can't write to {directory}: {reason}") from error
    return True
