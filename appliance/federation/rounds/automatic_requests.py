"""The requests that a node submits without an operator: approvals, and the end of a study that can't continue."""

import hashlib
from collections.abc import Callable, Collection, Set

from appliance.common.ids import Digest, Monotonic, NodeName
from appliance.common.timing import Backoff
from appliance.federation.rounds.actions import SubmitRequest
from appliance.federation.studies.round_plan import RoundPlan
from appliance.federation.studies.state import StudyState
from appliance.federation.studies.state_machine import Studies
from appliance.protocol.messages import RoundAnnouncement
from appliance.protocol.model_metadata import TRAINING_ROUND
from appliance.protocol.operator_requests import (
    SetApproval,
    SetStudyState,
)

SPENT_DELAY_S = 15.0
"""The time before a spent budget ends a study. A round's first announcements may have another study's absences."""
_REQUEST_ID_BYTES = 16


def derive_request_id(subject: str) -> bytes:
    """Derive a request's id from a text that identifies the request. A deterministic id makes retries idempotent."""
    digest = hashlib.sha256(subject.encode()).digest()
    return digest[:_REQUEST_ID_BYTES]


def can_close_without(
    absent: Collection[NodeName], studies: Studies, state: StudyState, members: Collection[NodeName]
) -> bool:
    """Return whether a study's next round can close with its other sites, except those that have refused it."""
    not_refusing = {site for site in state.sites(members) if state.approvals.get(site) is not False}
    return studies.build_plan(state).can_close_with(not_refusing.difference(absent), members)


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
            request_id = derive_request_id(f"{self._node} {state.digest} {state.started_at}")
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
        request_id = derive_request_id(f"{self._node} {plan.base} {plan.round} stop")
        change = SetStudyState(study=plan.study.name, to="stop", differing=differing)
        if not self._retry.try_attempt(request_id, now):
            return []
        return [SubmitRequest(id=request_id, change=change)]


class SpentBudgetReporter:
    """Stops a private script's study, with its latest model, if its next round needs sites that have no budget left.

    A script's interrupted rounds are charged, so its budget can end before ``rounds.last``. One of those sites asks,
    because it controls the study, and knows that its own budget is spent.
    """

    def __init__(self, node: NodeName) -> None:
        self._node = node
        self._retry = Backoff(initial_s=1.0, max_s=10.0)
        self._blocked_round = ""
        self._blocked_since = 0.0

    def poll(
        self, studies: Studies, announcement: RoundAnnouncement | None, members: Collection[NodeName], now: Monotonic
    ) -> list[SubmitRequest]:
        """Return the request that stops the study, if it is due. Call this only while this site's budget is spent."""
        if announcement is None or announcement.round != studies.next_round or announcement.kind != TRAINING_ROUND:
            return []
        state = studies.by_name.get(announcement.study)
        if state is None or state.state != "open" or not state.study.is_private_script:
            return []
        if not state.trained_rounds:  # there is no model to end with, and an operator may yet raise a dataset's limit
            return []

        spent = tuple(sorted(site for site, absence in announcement.absent.items() if absence == "privacy"))
        if spent[:1] != (self._node,):
            return []
        if can_close_without(spent, studies, state, members):
            return []

        subject = f"{self._node} {state.digest} {state.started_at} {announcement.round} spent"
        if subject != self._blocked_round:
            self._blocked_round = subject
            self._blocked_since = now
        if now < self._blocked_since + SPENT_DELAY_S or not self._retry.try_attempt(subject, now):
            return []

        change = SetStudyState(study=state.study.name, to="stop", digest=state.digest, spent=spent)
        return [SubmitRequest(id=derive_request_id(subject), change=change)]
