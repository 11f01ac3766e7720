"""Supervises the trainer as a child process: restarts it whenever it exits, until the node stops."""

import asyncio
import contextlib
import logging
import os
import signal
from collections.abc import AsyncIterator, Sequence

from appliance.common.clock import system_clock
from appliance.common.timing import Backoff

BACKOFF_RESET_S = 60.0
"""A trainer that ran this long started successfully, so the restart backoff is reset."""
SHUTDOWN_TIMEOUT_S = 135.0
"""As in the trainer's systemd unit. The trainer ends a task that hangs, and waits only for a large checkpoint."""

_SYSTEMD_VARIABLES = {"NOTIFY_SOCKET", "WATCHDOG_USEC", "WATCHDOG_PID"}

log = logging.getLogger(__name__)


@contextlib.asynccontextmanager
async def supervise(command: Sequence[str]) -> AsyncIterator[None]:
    """Keep a command running for the duration of the context, restarting it with backoff. Ignore an empty command."""
    if not command:
        yield
        return

    task = asyncio.get_running_loop().create_task(_restart_loop(command))
    try:
        yield
    finally:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)


async def _restart_loop(command: Sequence[str]) -> None:
    backoff = Backoff(initial_s=1.0, max_s=60.0)
    while True:
        started_at = system_clock()
        exit_reason = await _run_once(command)

        now = system_clock()
        if now > started_at + BACKOFF_RESET_S:
            backoff.reset()
        backoff.record_attempt(now)

        delay_s = backoff.next_at - now
        log.warning("the trainer exited (%s); restarting it in %g s; see its output above", exit_reason, delay_s)
        await asyncio.sleep(delay_s)


async def _run_once(command: Sequence[str]) -> str:
    """Run the command and describe how it exited. On cancellation, terminate it and give it time to save its work."""
    # systemd watches only the node: a watchdog ping from the trainer must not count as one from the node.
    environment = {name: value for name, value in os.environ.items() if name not in _SYSTEMD_VARIABLES}
    try:
        # Use a separate session, so that Ctrl-C reaches only the node, which then stops the trainer.
        process = await asyncio.create_subprocess_exec(
            *command, stdin=asyncio.subprocess.DEVNULL, start_new_session=True, env=environment
        )
    except OSError as error:
        return error.strerror or str(error)

    try:
        code = await process.wait()
    except asyncio.CancelledError:
        await _terminate(process)
        raise

    if code < 0:  # the negated number of the signal that killed it
        return signal.Signals(-code).name
    return f"exit status {code}"


async def _terminate(process: asyncio.subprocess.Process) -> None:
    """Send SIGTERM, and kill the process if it has not exited after ``SHUTDOWN_TIMEOUT_S``."""
    with contextlib.suppress(ProcessLookupError):
        process.send_signal(signal.SIGTERM)

    try:
        async with asyncio.timeout(SHUTDOWN_TIMEOUT_S):
            await process.wait()
    except TimeoutError:
        process.kill()
        await process.wait()
