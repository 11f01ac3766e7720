"""The work orders of a training program, until its study ends."""

import contextlib
import logging
import os
import time
from collections.abc import Mapping
from typing import Any

import msgspec

from appliance.common.errors import NodeGoneError
from appliance.protocol.study import Study
from appliance.site.connection import Connection, RoundOverError
from appliance.site.work import Work

STUDY_VARIABLE = "P2PFL_STUDY"
"""``NAME@DIGEST`` of the study whose bundle the trainer has started."""
POLL_TIMEOUT_S = 1.0
"""The interval at which a program that ends with its study asks for the study's state."""
DELETION_GRACE_S = 30.0
"""How long a study must be absent to count as deleted. A node that has lost its disk recovers its studies meanwhile."""

_ANALYSIS_REASON = (
    "an analysis needs the built-in trainer, and this site runs its own training program; stop that, and run "
    "p2pfl-node trainer until the analysis has ended"
)
_BUNDLE_REASON = (
    "the study carries its own code, and this site runs another training program; stop that, and run p2pfl-node trainer"
)

log = logging.getLogger(__name__)


class OrderSource:
    """Polls the node for the work of one study, or of all. A program that the trainer starts gets only its own."""

    def __init__(self, node: Connection, study: str | None, *, until_finished: bool) -> None:
        own_study, _, self._own_digest = os.environ.get(STUDY_VARIABLE, "").partition("@")
        self.node = node
        self.study = own_study or study
        self._until_finished = until_finished or bool(own_study)
        self._has_started = False
        self._absent_since: float | None = None

    def wait(self) -> dict[str, Any]:
        """Block until there is training work, also while the node is not running. Empty once the study has ended."""
        while (order := self.node.wait_for(self._poll_until_end)) and self.reject(self.node, order):
            pass
        return order

    def poll(self, node: Connection, timeout_s: float | None = None) -> dict[str, Any] | None:
        """Return a work order, or None if the long poll ends without one."""
        if not self._own_digest:
            return node.poll(self.study, timeout_s)
        # For any study, because the node issues no work that nobody polls for. The trainer then ends this program.
        order = node.poll(None, timeout_s)
        if order is None or msgspec.convert(order["study"], Study).digest == self._own_digest:
            return order
        time.sleep(POLL_TIMEOUT_S)
        return None

    def reject(self, node: Connection, order: Mapping[str, Any]) -> bool:
        """Fail the work if it needs the built-in trainer, and return whether it does."""
        task = order["study"].get("task", {})
        if task.get("kind") != "analysis" and (self.study or "bundle" not in task):
            return False
        reason = _ANALYSIS_REASON if task.get("kind") == "analysis" else _BUNDLE_REASON
        log.warning("study %s: skipping its work: %s", order["study"]["name"], reason)
        with contextlib.suppress(NodeGoneError, RoundOverError):
            Work(node, order).fail(reason)
        return True

    def _poll_until_end(self) -> dict[str, Any] | None:
        if not self._until_finished:
            return self.poll(self.node)
        return {} if self._has_ended() else self.poll(self.node, POLL_TIMEOUT_S)

    def _has_ended(self) -> bool:
        studies = self.node.site_info()["studies"]
        if studies is None or self.study in studies or not self._has_started:
            state = (studies or {}).get(self.study)
            self._has_started, self._absent_since = self._has_started or state is not None, None
            return state == "finished"
        self._absent_since = self._absent_since or time.monotonic()
        return time.monotonic() >= self._absent_since + DELETION_GRACE_S
