"""The requests that a node submits without an operator: approvals, and what a study needs if it can't continue."""

import hashlib
from collections.abc import Callable, Collection, Iterable, Iterator, Set

from msgspec.structs import replace

from appliance.common.ids import Digest, Monotonic, NodeName, StudyName
from appliance.common.timing import Backoff
from appliance.federation.rounds.actions import SubmitRequest
from appliance.federation.rounds.participation import RoundParticipation
from appliance.federation.rounds.work_board import WorkBoard
from appliance.federation.studies.amendments import is_decided
from appliance.federation.studies.revisions import Amendment
from appliance.federation.studies.state import StudyState
from appliance.federation.studies.state_machine import Studies
from appliance.protocol.model_metadata import TRAINING_ROUND, GlobalModel, WallTime
from appliance.protocol.operator_requests import (
    SetAmendment,
    SetApproval,
    SetStudyState,
)
from appliance.protocol.transcript import select_differing

SPENT_DELAY_S = 15.0
"""The time before a spent budget ends a study, in which the other sites can report theirs."""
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
    """Approves every study and amendment on behalf of a site with ``studies.accept = "all"``.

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
        for subject, at in self._find_undecided(studies):
            study = subject.study.as_approved
            can_accept_bundle = self._accept_code and subject.initial.bundle in self._stored
            if study.privacy.lowers_validation_minimum or (study.task.bundle and not can_accept_bundle):
                continue
            if is_refused(study.digest):
                continue

            if not self._retry.try_attempt(study.digest, now):
                return []
            request_id = derive_request_id(f"{self._node} {study.digest} {at}")
            approval = SetApproval(study=study.name, digest=study.digest, approves=True)
            return [SubmitRequest(id=request_id, change=approval)]
        return []

    def _find_undecided(self, studies: Studies) -> Iterator[tuple[StudyState | Amendment, WallTime]]:
        """Yield the open studies and the amendments on which this site has not decided, with the time of each."""
        for state in studies.queue():
            if self._node not in state.approvals:
                yield state, state.revisions[-1].at
        for state in studies.select(studies.index.with_amendments).values():
            pending = state.amendment
            if pending is not None and self._node in pending.undecided:
                yield pending, pending.at


class AmendmentApplier:
    """Lets a decided amendment take effect if its study's round can't close, since that round would delay it for ever.

    One of the sites that control the study asks.
    """

    def __init__(self, node: NodeName) -> None:
        self._node = node
        self._retry = Backoff(initial_s=1.0, max_s=10.0)

    def poll(self, studies: Studies, board: WorkBoard, now: Monotonic) -> list[SubmitRequest]:
        """Return the request for the first such amendment, if an attempt is due."""
        for state in studies.select(studies.index.with_amendments).values():
            pending = state.amendment
            if pending is None or not is_decided(state) or not _is_stuck(state.study.name, board):
                continue
            live = board.membership.live_peers | {self._node}
            if self._node != min(state.controlling_sites(board.membership.sites) & live, default=None):
                continue

            subject = f"{self._node} {pending.study.digest} {pending.at} {studies.next_round} apply"
            if not self._retry.try_attempt(subject, now):
                return []
            change = SetAmendment(name=state.study.name, digest=pending.study.digest, to="apply")
            return [SubmitRequest(id=derive_request_id(subject), change=change)]
        return []


def _is_stuck(study: StudyName, board: WorkBoard) -> bool:
    """Return whether no site trains for a study's round, or that round can't close."""
    round_ = board.rounds.get(study)
    if round_ is None or study in board.conflicts:
        return True
    return round_.needs_updates and (board.is_blocked(round_) or round_.missed_deadlines > 0)


class DisagreementReporter:
    """Stops an analysis whose sites ask different questions. The leader asks, and nobody verifies it."""

    def __init__(self, node: NodeName) -> None:
        self._node = node
        self._retry = Backoff(initial_s=1.0, max_s=10.0)

    def poll(
        self, rounds: Iterable[RoundParticipation], members: Collection[NodeName], now: Monotonic
    ) -> list[SubmitRequest]:
        """Return the request that stops the first such analysis and names the differing sites, if it is due."""
        for round_ in rounds:
            if round_.questions and round_.plan.head is not None:
                differing = round_.differing_sites(round_.plan.required_cohort(members) or ())
                if differing:
                    return self._request_stop(round_, round_.plan.head, differing, now)
        return []

    def _request_stop(
        self, round_: RoundParticipation, head: GlobalModel, differing: tuple[NodeName, ...], now: Monotonic
    ) -> list[SubmitRequest]:
        request_id = derive_request_id(f"{self._node} {head.digest} {head.round} stop")
        change = SetStudyState(study=head.study, to="stop", differing=differing)
        if round_.plan.study.is_summing:
            change = replace(change, questions=select_differing(round_.questions, differing[0]))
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
        self._retries: dict[RoundParticipation, Backoff] = {}
        """For each round that lacks such sites, the backoff of its request."""

    def poll(
        self, studies: Studies, rounds: Iterable[RoundParticipation], members: Collection[NodeName], now: Monotonic
    ) -> list[SubmitRequest]:
        """Return the requests that are due."""
        earlier_retries = self._retries
        self._retries = {}
        requests = []
        for round_ in rounds:
            state = studies.by_name[round_.study]
            spent = tuple(sorted(site for site, absence in round_.absent.items() if absence == "privacy"))
            if spent[:1] != (self._node,) or not _may_end(state) or can_close_without(spent, studies, state, members):
                continue

            retry = earlier_retries.get(round_)
            if retry is None:
                retry = Backoff(initial_s=1.0, max_s=10.0)
                retry.postpone(Monotonic(now + SPENT_DELAY_S))
            self._retries[round_] = retry
            if not retry.is_due(now):
                continue

            retry.record_attempt(now)
            subject = f"{self._node} {state.digest} {state.started_at} {state.trained_rounds} spent"
            change = SetStudyState(study=round_.study, to="stop", digest=state.digest, spent=spent)
            requests.append(SubmitRequest(id=derive_request_id(subject), change=change))
        return requests


def _may_end(state: StudyState) -> bool:
    """Return False without a trained model to end with, because an operator may yet raise a dataset's limit."""
    is_training = state.state == "open" and state.next_round_kind == TRAINING_ROUND
    return is_training and state.study.is_private_script and state.trained_rounds > 0
