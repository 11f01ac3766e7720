"""The node's process: locks its state, serves the operator API, and runs the node until a stop or a bug."""

import asyncio
import contextlib
import logging
import os
import signal
import traceback
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

from appliance import __version__
from appliance.common.clock import Clock
from appliance.common.log_throttle import Throttle
from appliance.config.config import Config
from appliance.consent.approvals import Approvals
from appliance.consent.publications import Published
from appliance.node.api.operator_server import operator_api
from appliance.node.full_disk import run_with_full_disk_retry
from appliance.node.injected_dependencies import Environment
from appliance.node.trainer_process import supervise
from appliance.node.wiring import running_node
from appliance.system.files import lock_directory
from appliance.system.journal import JournalHandler
from appliance.system.sd_notify import Notifier

ERROR_LOG_INTERVAL_S = 60.0

log = logging.getLogger(__name__)


async def run(
    config: Config,
    stop: asyncio.Event,
    *,
    load_config: Callable[[], Config] | None = None,
    approvals: Approvals | None = None,
    read_published: Callable[[], Published] = Published,
    journal: JournalHandler | None = None,
    trainer: Sequence[str] = (),
) -> None:
    """Run a node until ``stop`` is set; while its disk is full, wait for space.

    Args:
        load_config: reads the configuration file again, for ``p2pfl-node reload`` and SIGHUP; None without a file.
        approvals: the approvals that are stored next to the configuration file; None without a file.
        read_published: reads the descriptions of datasets that the operator has published.
        journal: the log handler whose entries get the node's name, role, term and round as fields.
        trainer: the trainer command to supervise; empty if the trainer is run separately.

    Raises:
        OperatorError: the node can't start or continue. The message gives the cause and the remedy.
    """
    environment = Environment(read_published=read_published)
    if approvals is not None:
        environment = Environment(
            read_published=read_published,
            has_approval_file=approvals.is_approved_by_operator,
            has_repeat_file=approvals.is_repeat_allowed,
            has_earlier_approval=approvals.predates_shared_budgets,
            is_refused=approvals.is_refused,
            read_variant_approval=approvals.read_variants,
        )

    notifier = Notifier()
    if config.network.proxy is not None:
        _hide_proxy_credentials()
    bugs: list[Exception] = []
    stop_on_bugs(stop, bugs, environment.clock)

    def reload_config() -> Config:
        return config if load_config is None else load_config()

    with contextlib.ExitStack() as stack:
        lock = lock_directory(config.state)
        stack.callback(os.close, lock)
        async with operator_api(config.operator, config.state) as api, supervise(trainer):

            async def run_once() -> None:
                async with running_node(config, environment, reload_config) as node:
                    if journal is not None:
                        journal.context = node.log_fields
                    if load_config is not None:
                        asyncio.get_running_loop().add_signal_handler(signal.SIGHUP, node.on_sighup)

                    notifier.ready()
                    log.info("%s %s is up, member of %s", config.node, __version__, config.cluster.name)
                    with api.attach(node):
                        await node.serve(stop, notifier)

            await run_with_full_disk_retry(
                run_once, state=config.state, set_unavailable=api.set_unavailable_reason, stop=stop, notifier=notifier
            )

    if bugs:
        raise bugs[0]


def stop_on_bugs(stop: asyncio.Event, bugs: list[Exception], clock: Clock) -> None:
    """Stop the node on any unexpected exception. systemd then restarts it from its durable state.

    An OSError, such as running out of file descriptors, is not a bug and is only logged, once a minute. Otherwise an
    unauthenticated client could stop the node by opening many connections.
    """
    throttle = Throttle(ERROR_LOG_INTERVAL_S)

    def handle(_: asyncio.AbstractEventLoop, context: Mapping[str, object]) -> None:
        error = context.get("exception")
        message = context.get("message")
        if _is_repeated_close(error):
            return

        if isinstance(error, Exception) and not isinstance(error, OSError):
            log.critical("stopping because of a bug: %s; report it with the lines below", message, exc_info=error)
            bugs.append(error)
            stop.set()
        elif throttle.allows((message, str(error)), clock()):
            remedy = "if this persists, raise the node's memory and open file limits (MemoryMax, LimitNOFILE)"
            details = "" if error is None else f" ({error})"
            log.warning("event loop: %s%s; %s", message, details, remedy)

    asyncio.get_running_loop().set_exception_handler(handle)


def _is_repeated_close(error: object) -> bool:
    """Return whether asyncio has closed a transport twice. It does if a reset coincides with a drained write buffer."""
    if not isinstance(error, AttributeError):
        return False

    frames = traceback.extract_tb(error.__traceback__)
    if not frames:
        return False
    innermost = frames[-1]
    return Path(innermost.filename).name == "selector_events.py" and innermost.name == "_call_connection_lost"


def _hide_proxy_credentials() -> None:
    """Keep child processes, such as the trainer, from inheriting a proxy URL with credentials."""
    for name, value in list(os.environ.items()):
        if name.lower().endswith("_proxy") and "@" in value:
            del os.environ[name]
