"""Holds proposals until this site approves them, and then starts them."""

import asyncio
import functools
import logging
from collections.abc import Callable
from dataclasses import dataclass

from msgspec.structs import replace

from appliance.common.clock import WallClock
from appliance.common.errors import OperatorError, StateError
from appliance.common.ids import Digest, StudyName
from appliance.common.zero_copy import read_chunks
from appliance.config.config import Config
from appliance.consent.approvals import is_automatic
from appliance.federation.runtime.handler import Context, Handler
from appliance.federation.storage.models import ModelStore
from appliance.node.proposals.store import PROPOSALS_DIR, Proposal, ProposalStore
from appliance.node.proposals.views import proposal_details, proposal_view
from appliance.node.study_start import StudyStarter
from appliance.node.variant_approver import VariantApprover
from appliance.protocol.approval_terms import Original
from appliance.protocol.bundle import Bundle
from appliance.protocol.operator_requests import SetApproval
from appliance.protocol.study import InitialModel, Study
from appliance.sdk.views.studies import PROPOSAL_SUFFIX, ProposalPhase, StudyDetails, StudyView

MAX_PROPOSALS = 100
POLL_INTERVAL_S = 1.0
CATCH_UP_S = 2.0
"""The time that a node gets to apply the log after it has found its leader."""

log = logging.getLogger(__name__)


@dataclass(slots=True)
class _Attempt:
    """An attempt to start a proposal. A failure is not retried, because each attempt interrupts the trainer.

    Attributes:
        uncovered_model: the initial model, if no approval of variants has covered the study with it.
    """

    is_running: bool = False
    error: str = ""
    uncovered_model: InitialModel | None = None


class ProposalHandler(Handler):
    """Manages this node's proposals. Runs on the event loop. The methods that change one raise OperatorError."""

    def __init__(
        self,
        context: Context,
        config: Config,
        *,
        starter: StudyStarter,
        variants: VariantApprover,
        has_approval_file: Callable[[Study], bool],
        wall_clock: WallClock,
    ) -> None:
        super().__init__(context)
        self._settings = config.studies
        self._starter = starter
        self._variants = variants
        self._has_approval_file = has_approval_file
        self._wall_clock = wall_clock

        self._store = ProposalStore(config.state / PROPOSALS_DIR)
        self._attempts: dict[StudyName, _Attempt] = {}
        self._next_poll_at = 0.0

    # --- queries ------------------------------------------------------------------------------------------------------

    def listed(self) -> dict[str, Proposal]:
        """Return the proposals that have not started, by the names under which they are listed."""
        proposals = {}
        for name, proposal in self._store.by_name.items():
            if name not in self._core.studies.by_name:
                proposals[name] = proposal
            elif not self._has_started(proposal):
                proposals[name + PROPOSAL_SUFFIX] = proposal
        return proposals

    def views(self) -> list[StudyView]:
        return [self._view(name, proposal) for name, proposal in self.listed().items()]

    def details(self) -> list[StudyDetails]:
        details = []
        for name, proposal in self.listed().items():
            view = self._view(name, proposal)
            details.append(proposal_details(view, proposal, self._core.node))
        return details

    def find_bundle(self, digest: Digest) -> Bundle | None:
        """Return a proposal's code with this value of ``task.bundle``; None if no proposal has uploaded it."""
        for proposal in self._store.by_name.values():
            if proposal.study.task.bundle == digest and proposal.bundle is not None:
                archive = self._store.uploads.require(proposal.bundle, "the proposal's code")
                return Bundle.decode(archive, digest)
        return None

    def _view(self, name: str, proposal: Proposal) -> StudyView:
        phase, cause = self._phase(proposal)
        return proposal_view(name, proposal, self._core.node, phase, cause)

    def _phase(self, proposal: Proposal) -> tuple[ProposalPhase, str]:
        """Return a proposal's phase and its cause, which may be empty."""
        study = proposal.study
        attempt = self._attempts.get(study.name, _Attempt())
        if other := self._core.studies.by_name.get(study.name):
            return "failed", f"{other.started_by} has started another study {study.name}; propose it under a new name"
        if attempt.is_running:
            return "starting", "this site's trainer must test it first"
        if attempt.error:
            return "failed", attempt.error
        if proposal.is_refused:
            return "refused", proposal.note
        if proposal.is_restored:
            return "pending", "it comes from a backup; if it is still wanted, you can also propose it again"

        if not self._is_accepted(study):
            coverage = self._variants.find_coverage(study, self._core.node, attempt.uncovered_model)
            if coverage.is_deferred:
                return "queued", coverage.error
            if coverage.original is None:
                return "pending", coverage.error
        if self._core.leader is None:
            return "starting", "the cluster must elect a leader first"
        return "starting", ""

    def _is_accepted(self, study: Study) -> bool:
        """Return whether the configuration approves a study."""
        return is_automatic(study, self._settings) and not self._core.is_refused(study.digest)

    def _has_started(self, proposal: Proposal) -> bool:
        studies = self._core.studies
        state = studies.by_name.get(proposal.study.name)
        if state is None or state.digest != proposal.study.digest or state.started_by != self._core.node:
            return False
        return studies.requests.next_sequence_number(self._core.node) > proposal.sequence_number

    # --- operators' requests ------------------------------------------------------------------------------------------

    async def propose(self, study: Study, initial: Digest | None, bundle: Digest | None, user: str) -> None:
        """Store a proposal with its pinned uploads. It replaces a proposal with the same name."""
        proposal = Proposal(
            study=study,
            initial=initial,
            bundle=bundle,
            user=user,
            at=self._wall_clock().timestamp(),
            sequence_number=self._core.studies.requests.next_sequence_number(self._core.node),
        )
        try:
            if len(self._store.by_name.keys() - {study.name}) >= MAX_PROPOSALS:
                raise OperatorError(
                    f"this node has {MAX_PROPOSALS} proposals", remedy="remove one: p2pfl-node study delete NAME"
                )
            self._store.require_same_weights(proposal)
            await self._starter.validate_proposal(study, initial, bundle)
            for digest in proposal.uploads:
                await asyncio.to_thread(_copy, digest, self._models, self._store.uploads)
        finally:
            self._starter.release_uploads(proposal.uploads)

        self._forget_attempt(study.name)
        self._store.put(proposal)
        self._next_poll_at = 0.0

    async def decide(self, proposal: Proposal, decision: SetApproval) -> None:
        """Start a proposal that this site has approved, or mark it as refused."""
        study = proposal.study
        if decision.digest != study.digest:
            raise OperatorError(
                f"the proposal {study.name} was replaced", remedy=f"review it: p2pfl-node study show {study.name}"
            )
        if decision.approves and not self._has_approval_file(study) and not self._is_accepted(study):
            raise OperatorError(f"only root can start a proposal: sudo p2pfl-node study approve {study.name}")

        self._forget_attempt(study.name)
        if decision.approves:
            await self._start(proposal, self._begin_attempt(study.name), as_variant=False)
        else:
            self._store.put(replace(proposal, is_refused=True, note=decision.note or ""))

    def remove(self, name: str) -> None:
        """Remove the proposal that is listed under this name."""
        proposal = self.listed().get(name)
        if proposal is None:
            raise OperatorError(f"there is no proposal {name[:100]}", remedy="see p2pfl-node study list")

        self._forget_attempt(proposal.study.name)
        self._store.remove(proposal.study.name)

    def _forget_attempt(self, name: StudyName) -> None:
        if self._attempts.get(name, _Attempt()).is_running:
            raise OperatorError(
                f"the proposal {name} is being started, which needs this site's trainer",
                remedy="try again afterwards, or see p2pfl-node status",
            )
        self._attempts.pop(name, None)

    # --- starting -----------------------------------------------------------------------------------------------------

    def tick(self) -> None:
        """Drop the proposals that have started, and start the oldest one that needs no operator."""
        core = self._core
        now = self._clock()
        if now < self._next_poll_at or any(attempt.is_running for attempt in self._attempts.values()):
            return
        self._next_poll_at = now + POLL_INTERVAL_S
        self._drop_started()

        if core.leader is None or not core.is_member or now < core.leader_since + CATCH_UP_S:
            return
        for name, proposal in self._store.by_name.items():
            phase, _ = self._phase(proposal)
            if phase == "starting":
                self._executor.spawn(self._start_automatically(proposal, self._begin_attempt(name)))
                return

    def _drop_started(self) -> None:
        started = [name for name, proposal in self._store.by_name.items() if self._has_started(proposal)]
        for name in started:
            try:
                self._store.remove(name)
            except StateError as error:
                self._executor.report_fault("state", error)
            self._attempts.pop(name, None)

    def _begin_attempt(self, name: StudyName) -> _Attempt:
        self._attempts[name] = _Attempt(is_running=True)
        return self._attempts[name]

    async def _start_automatically(self, proposal: Proposal, attempt: _Attempt) -> None:
        try:
            await self._start(proposal, attempt, as_variant=not self._is_accepted(proposal.study))
        except OperatorError as error:
            log.warning("the proposal %s did not start: %s", proposal.study.name, error)

    async def _start(self, proposal: Proposal, attempt: _Attempt, *, as_variant: bool) -> None:
        find_original = None
        if as_variant:
            find_original = functools.partial(self._find_original, proposal.study, attempt)

        try:
            await self._restore_uploads(proposal)
            await self._starter.start(proposal.study, proposal.initial, proposal.bundle, find_original=find_original)
        except OperatorError as error:
            if attempt.uncovered_model is None:  # otherwise the proposal waits for an ordinary approval
                attempt.error = str(error)
            raise
        finally:
            attempt.is_running = False
        self._drop_started()

    async def _restore_uploads(self, proposal: Proposal) -> None:
        """Put a proposal's files into the model store, pinned like new uploads."""
        for digest in proposal.uploads:
            self._core.retention.pin_model(digest)
        try:
            for digest in proposal.uploads:
                await asyncio.to_thread(_copy, digest, self._store.uploads, self._models)
        except OperatorError:
            self._core.retention.unpin_models(proposal.uploads)
            raise

    def _find_original(self, study: Study, attempt: _Attempt, initial: InitialModel | None) -> Original:
        coverage = self._variants.find_coverage(study, self._core.node, initial)
        if coverage.original is None:
            attempt.uncovered_model = initial
            raise OperatorError(coverage.error or "the approval of variants was withdrawn")
        return coverage.original


def _copy(digest: Digest, source: ModelStore, target: ModelStore) -> None:
    content = source.require_file(digest, "the proposal's file")
    target.put_chunks(read_chunks(content), len(content))
