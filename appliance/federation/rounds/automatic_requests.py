"""The requests that a node submits without an operator: approvals, and the end of an analysis that disagrees."""

import hashlib
from collections.abc import Callable, Set

from appliance.common.ids import Digest, Monotonic, NodeName
from appliance.common.timing import Backoff
from appliance.federation.rounds.actions import SubmitRequest
from appliance.federation.studies.round_plan import RoundPlan
from appliance.federation.studies.state_machine import Studies
from appliance.protocol.operator_requests import (
    SetApproval,
    SetStudyState,
)

_REQUEST_ID_BYTES = 16


def _request_id(subject: str) -> bytes:
    """Derive a request's id from a text that identifies the request. A deterministic id makes retries idempotent."""
    digest = hashlib.sha256(subject.encode()).digest()
    return digest[:_REQUEST_ID_BYTES]


class AutoApprover:
    """Approves every study on behalf of a site with ``studies.accept = "all"``.

    A study with a bundle is approved only with ``accept_code``, and once the bundle's digest is in ``stored``.
    A study with ``privacy.min_validation_samples`` is left to the operator.
    """

    def __init__(self, node: NodeName, stored: Set[Digest] = frozenset(), *, accept_code: bool = False) -> None:
        self._node = node
        self._stored = stored
        self._accept_code = accept_code
        self._retry = Backoff(initial_s=1.0, max_s=10.0)

    def poll(
        self, studies: Studies, now: Monotonic, is_refused: Callable[[Digest], bool] = lambda _: False
    ) -> list[SubmitRequest]:
        """Return the request for the first missing approval that the site has not refused, if an attempt is due."""
        for state in studies.queue():
            if self._node in state.approvals or state.study.privacy.lowers_validation_minimum:
                continue
            can_accept_bundle = self._accept_code and state.initial.bundle in self._stored
            if state.study.task.bundle and not can_accept_bundle:
                continue
            if is_refused(state.digest):
                continue

            if not self._retry.try_attempt(state.digest, now):
                return []
            request_id = _request_id(f"{self._node} {state.digest} {state.started_at}")
            approval = SetApproval(study=state.study.name, digest=state.digest, approves=True)
            return [SubmitRequest(id=request_id, change=approval)]
        return []


class DisagreementReporter:
    """Stops an analysis whose sites ask different questions. Only the leader sees that, and nobody verifies it."""

    def __init__(self, node: NodeName) -> None:
        self._node = node
        self._retry = Backoff(initial_s=1.0, max_s=10.0)

    def poll(self, plan: RoundPlan, differing: tuple[NodeName, ...], now: Monotonic) -> list[SubmitRequest]:
        """Return the request that stops the analysis and names the ``differing`` sites, if an attempt is due."""
        request_id = _request_id(f"{self._node} {plan.base} {plan.round} stop")
        change = SetStudyState(study=plan.study.name, to="stop", differing=differing)
        if not self._retry.try_attempt(request_id, now):
            return []
        return [SubmitRequest(id=request_id, change=change)]
