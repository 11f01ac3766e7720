"""The work orders of a training program, until its study ends."""

import contextlib
import logging
import os
import time
from collections.abc import Mapping
from typing import Any

from appliance.common.errors import NodeGoneError
from appliance.protocol.model_metadata import INITIAL_MODEL
from appliance.site.connection import Connection, RoundOverError
from appliance.site.summing import end_sums, require_all_sums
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
_SUMS_REASON = f"the study has task.sums, so it needs a run of its script that is free, and has {STUDY_VARIABLE}"
_PRIVATE_REASON = (
    "the study has privacy.mechanism, so its script must call train_private in a loop over federate; Site.work and "
    "federate_trainer add no noise"
)

log = logging.getLogger(__name__)


class OrderSource:
    """Polls the node for the work of one study, or of all studies.

    A program that the trainer starts from a study's bundle gets only the work of that study.
    """

    def __init__(
        self,
        node: Connection,
        study: str | None,
        *,
        until_finished: bool,
        trains_privately: bool = False,
        is_restartable: bool = False,
    ) -> None:
        bundle_study, _, bundle_study_digest = os.environ.get(STUDY_VARIABLE, "").partition("@")
        self._bundle_study_digest = bundle_study_digest
        self.node = node
        self.is_restartable = is_restartable
        if bundle_study_digest:
            node.is_trainer = True
        self.study = bundle_study or study
        self._until_finished = until_finished or bool(bundle_study)
        self._trains_privately = trains_privately
        self._has_seen_study = False
        self._absent_since: float | None = None

    @property
    def is_bundled(self) -> bool:
        """Whether the trainer has started this program, and reports its failure."""
        return bool(self._bundle_study_digest)

    def wait(self) -> dict[str, Any]:
        """Return the next order for training work, or an empty dict once the study has ended.

        Blocks until there is work, also while the node is not running.
        """
        while order := self.node.wait_for(self._poll_until_end):
            is_answered = self._answer_sums(order) or self.reject_if_unsupported(self.node, order)
            if not is_answered:
                return order
        return {}

    def _answer_sums(self, order: Mapping[str, Any]) -> bool:
        """Tell the node that this program has made all its calls of ``federated_sum``, if it asks for another."""
        if not order["study"].get("task", {}).get("sums") or order["study"]["name"] != self.study:
            return False
        with contextlib.suppress(NodeGoneError):  # the node asks again
            if order.get("is_summing"):
                end_sums(self.node, order)
            elif order["kind"] == INITIAL_MODEL and "amends" in order["study"]:
                require_all_sums(self.node, order)
        return bool(order.get("is_summing"))

    def poll(self, node: Connection, timeout_s: float | None = None, *, is_busy: bool = False) -> dict[str, Any] | None:
        """Return a work order, or None if the long poll ends without one. A busy program gets no training."""
        if not self._bundle_study_digest:
            return node.poll(self.study, timeout_s, is_busy=is_busy)

        # Hold the work of all studies, because the node issues no work that nobody polls for. When the node issues
        # another study's work, the trainer ends this program.
        return node.poll(study=None, timeout_s=timeout_s, digest=self._bundle_study_digest, is_busy=is_busy)

    def reject_if_unsupported(self, node: Connection, order: Mapping[str, Any]) -> bool:
        """Report the work as failed if it needs another kind of program. Return whether the work was rejected."""
        task = order["study"].get("task", {})
        if task.get("kind") == "analysis":
            reason = _ANALYSIS_REASON
        elif not self.study and "bundle" in task:
            reason = _BUNDLE_REASON
        elif order.get("is_summing"):
            reason = _SUMS_REASON
        elif "mechanism" in order["study"].get("privacy", {}) and not self._trains_privately:
            reason = _PRIVATE_REASON
        else:
            return False

        log.warning("study %s: skipping its work: %s", order["study"]["name"], reason)
        with contextlib.suppress(NodeGoneError, RoundOverError):
            Work(node, order).fail(reason)
        return True

    def _poll_until_end(self) -> dict[str, Any] | None:
        """Return a work order, or None if there is no work yet.

        A program that runs only until its study ends gets an empty dict once the study has ended.
        """
        if not self._until_finished:
            return self.poll(self.node)
        if self._has_ended():
            return {}
        return self.poll(self.node, POLL_TIMEOUT_S)

    def _is_final_revision(self, info: Mapping[str, Any]) -> bool:
        """Return whether the study has finished with this program's code. If not, the trainer ends the program."""
        final = info.get("final_models", {}).get(self.study, {})
        return not self.is_bundled or final.get("study") in (None, self._bundle_study_digest)

    def _has_ended(self) -> bool:
        """Return whether the study has finished, or has existed and then been absent for ``DELETION_GRACE_S``."""
        info = self.node.site_info()
        states = info["studies"]
        if states is None:  # the node does not currently know its studies
            self._absent_since = None
            return False

        has_disappeared = self._has_seen_study and self.study not in states
        if not has_disappeared:
            state: str | None = states.get(self.study)
            if state is not None:
                self._has_seen_study = True
            self._absent_since = None
            return state == "finished" and self._is_final_revision(info)

        if not self._absent_since:
            self._absent_since = time.monotonic()
        return time.monotonic() >= self._absent_since + DELETION_GRACE_S
