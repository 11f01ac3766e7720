"""Tells the node whether the trainer service has its sandbox."""

import contextlib
import logging
from pathlib import Path

import msgspec

from appliance.common.errors import OperatorError
from appliance.common.ids import Monotonic
from appliance.site.client import Site
from appliance.system.sandbox import has_sandbox
from appliance.trainer.process.dry_run_process import REQUEST_TIMEOUT_S

log = logging.getLogger(__name__)


class SandboxReporter:
    """Repeats its report at each poll of the supervisor, because a node that restarts forgets it."""

    def __init__(self, socket: Path) -> None:
        self._socket = socket
        self._is_applied = has_sandbox()
        if not self._is_applied:
            log.error("systemd has started the trainer without its sandbox; see p2pfl-node status")

    def poll(self, now: Monotonic, *, stopping: bool) -> bool:  # noqa: ARG002 - the supervisor's interface
        """Send the report. Return False, because no child process runs."""
        report = msgspec.json.encode({"applied": self._is_applied})
        with contextlib.suppress(OperatorError), Site(self._socket, REQUEST_TIMEOUT_S) as site:
            site.ask("PUT", "/v1/sandbox", report)
        return False
