"""The work orders of a training program, until its study ends."""

import contextlib
import logging
import time
from collections.abc import Mapping
from typing import Any

from appliance.common.errors import NodeGoneError
from appliance.site.connection import Connection, RoundOverError
from appliance.site.work import Work

POLL_TIMEOUT_S = 1.0
"""The interval at which a program that ends with its study asks for the study's state."""
DELETION_GRACE_S = 30.0
"""How long a study must be absent to count as deleted. A node that has lost its disk recovers its studies meanwhile."""

_ANALYSIS_REASON = (
    "an analysis needs the built-in trainer, and this site runs its own training program; stop that, and run "
    "p2pfl-node trainer until the analysis has ended"
)

log = logging.getLogger(__name__)


class OrderSource:
    """Polls the node for the work of one study, or of all."""

    def __init__(self, node: Connection, study: str | None, *, until_finished: bool) -> None:
        self.node = node
        self.study = study
        self._until_finished = until_finished
        self._has_started = False
        self._absent_since: float | None = None

    def wait(self) -> dict[str, Any]:
        """Block until there is training work, also while the node is not running. Empty once the study has ended."""
        while (order := self.node.wait_for(self._poll)) and reject_analysis(self.node, order):
            pass
        return order

    def _poll(self) -> dict[str, Any] | None:
        if not self._until_finished:
            return self.node.poll(self.study)
        return {} if self._has_ended() else self.node.poll(self.study, POLL_TIMEOUT_S)

    def _has_ended(self) -> bool:
        studies = self.node.site_info()["studies"]
        if studies is None or self.study in studies or not self._has_started:
            state = (studies or {}).get(self.study)
            self._has_started, self._absent_since = self._has_started or state is not None, None
            return state == "finished"
        self._absent_since = self._absent_since or time.monotonic()
        return time.monotonic() >= self._absent_since + DELETION_GRACE_S


def reject_analysis(node: Connection, order: Mapping[str, Any]) -> bool:
    """Fail the work if it belongs to an analysis, and return whether it does."""
    if order["study"].get("task", {}).get("kind") != "analysis":
        return False
    log.warning("study %s: skipping its work: %s", order["study"]["name"], _ANALYSIS_REASON)
    with contextlib.suppress(NodeGoneError, RoundOverError):
        Work(node, order).fail(_ANALYSIS_REASON)
    return True
