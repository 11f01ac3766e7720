"""What a node does when its disk is full: it says so, also to every question, and goes on when there is space again.

It does not end: systemd would start it again every few seconds, then give up, and an operator would have to start it.
"""

import asyncio
import contextlib
import logging
import os
import tempfile
from collections.abc import Awaitable, Callable
from pathlib import Path

from appliance.common.errors import DiskFullError, StateError
from appliance.storage.files import write_fully
from appliance.systemd.notify import Notifier

PROBE_EVERY_S = 5.0
PROBE_BYTES = 8 * 2**20
"""Must fit before the node starts again: more than one model of the paper and the log's next entries."""

log = logging.getLogger(__name__)


async def run_while_space_lasts(
    run: Callable[[], Awaitable[None]],
    *,
    state: Path,
    tell: Callable[[str], None],
    stop: asyncio.Event,
    notifier: Notifier,
    probe_every_s: float = PROBE_EVERY_S,
) -> None:
    """Run the node, and again each time that its disk was full and has space again, until ``stop`` is set.

    Args:
        tell: takes what this node answers to every question while it does not run.
    """
    while True:
        try:
            return await run()
        except DiskFullError as error:
            reason = str(error)
        log.error("%s; this node waits for space, and goes on by itself", reason)
        notifier.status(f"waiting: {reason}")
        # Tell systemd that the node has started: it would end a start that takes too long.
        notifier.ready()
        tell(f"{reason}; this node waits for space, and goes on by itself")
        await _wait(state, stop, notifier, probe_every_s)
        if stop.is_set():
            return None
        log.info("there is space on the disk again: starting")
        tell("the node is starting")


async def _wait(state: Path, stop: asyncio.Event, notifier: Notifier, probe_every_s: float) -> None:
    while not stop.is_set() and not await asyncio.to_thread(has_space, state):
        notifier.alive()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(min(probe_every_s, notifier.watchdog_interval_s or probe_every_s)):
                await stop.wait()


def has_space(folder: Path) -> bool:
    """Tell whether a file of ``PROBE_BYTES`` fits: written and removed again, since only that shows a quota.

    Raises StateError if the folder can't be written for another reason.
    """
    try:
        with tempfile.TemporaryFile(prefix=".space.", dir=folder, buffering=0) as file:
            write_fully(file.fileno(), bytes(PROBE_BYTES))
            os.fsync(file.fileno())
    except OSError as error:
        if DiskFullError.is_cause_of(error):
            return False
        raise StateError(f"can't write in {folder}: {error.strerror or error}") from error
    return True
