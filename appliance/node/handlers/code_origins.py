"""Records which member proposed each study's code, in the file that ``appliance.consent.code_origins`` defines."""

import contextlib
import logging
from collections.abc import Callable, Collection
from pathlib import Path

from msgspec.structs import replace

from appliance.common.errors import ApplianceError, OperatorError, StateError
from appliance.common.ids import Digest
from appliance.consent.code_origins import (
    ORIGINS_FILE,
    CodeOrigin,
    CorruptOriginsError,
    read_origins,
    sources_digest,
    write_origins,
)
from appliance.federation.runtime.handler import Context, Handler
from appliance.federation.studies.index import Memo
from appliance.federation.studies.state import StudyState
from appliance.node.proposals.store import Proposal
from appliance.protocol.bundle import Bundle
from appliance.site.client import INSTALLED_STATE_DIR, SOCKET
from appliance.system.files import quarantine

RETRY_INTERVAL_S = 10.0

log = logging.getLogger(__name__)


class CodeOriginHandler(Handler):
    """Writes the record when a study with code is proposed, started, refused or deleted. Runs on the event loop.

    Attributes:
        proposals, find_proposed_bundle: return this node's proposals, and the code of one.
    """

    def __init__(self, context: Context, state: Path, read_bundle: Callable[[Digest], Bundle]) -> None:
        super().__init__(context)
        self._state = state
        self._read_bundle = read_bundle
        self.proposals: Callable[[], Collection[Proposal]] = tuple
        self.find_proposed_bundle: Callable[[Digest], Bundle | None] = lambda _: None
        self._recorded_facts: object = None
        """The facts about each study from which the record was last written. ``tick`` compares them."""
        self._retry_at = 0.0
        self._stored_bundles = Memo[frozenset[Digest]]()
        self._recorded_inputs: object = None
        """The index and the stored bundles for which the record is known to be up to date."""

    def tick(self) -> None:
        index = self._core.studies.index
        stored = self._core.stored
        stored_bundles = self._stored_bundles.get(lambda: index.bundles & stored, inputs=(index, stored))
        proposals = [proposal for proposal in self.proposals() if proposal.study.task.code_digest]
        inputs = index, stored_bundles, proposals
        if inputs == self._recorded_inputs or self._clock() < self._retry_at:
            return

        studies = self._core.studies.by_name.values()
        with_code = [state for state in studies if state.study.task.code_digest]
        current = {
            (state.digest, state.started_by, self._is_refused(state), self._has_bundle(state)) for state in with_code
        }
        try:
            if (current, proposals) != self._recorded_facts:
                self._record(with_code, proposals)
        except StateError as error:
            self._executor.report_fault("state", error)
            self._retry_at = self._clock() + RETRY_INTERVAL_S
        else:
            self._recorded_facts = current, proposals
            self._recorded_inputs = inputs

    def _is_refused(self, state: StudyState) -> bool:
        return state.approvals.get(self._core.node) is False

    def _has_bundle(self, state: StudyState) -> bool:
        return state.initial.bundle in self._core.stored

    def _find_sources(self, state: StudyState) -> Digest | None:
        """Return the digest of the sources in a study's bundle; None if this node has no valid bundle for it."""
        if state.study.task.bundle and self._has_bundle(state):
            with contextlib.suppress(OperatorError):  # an invalid bundle can't be written for a review either
                bundle = self._read_bundle(state.study.task.bundle)
                return sources_digest(bundle)
        return None

    def _proposal_origin(self, proposal: Proposal) -> CodeOrigin | None:
        """An analyst's code is not the site's own until the site has started its study."""
        study = proposal.study
        origin = CodeOrigin.of_study(
            study, by=self._core.node, is_own=False, is_refused=proposal.is_refused, is_listed=True
        )
        if origin is not None and study.task.bundle:
            with contextlib.suppress(ApplianceError):
                if bundle := self.find_proposed_bundle(study.task.bundle):
                    return replace(origin, sources=sources_digest(bundle))
        return origin

    def _record(self, studies: list[StudyState], proposals: list[Proposal]) -> None:
        origins = {origin.study: replace(origin, is_listed=False) for origin in self._read()}
        for proposed in filter(None, map(self._proposal_origin, proposals)):
            origins[proposed.study] = proposed
        for state in studies:
            origin = CodeOrigin.of_study(
                state.study,
                by=state.started_by,
                is_own=state.started_by == self._core.node,
                is_refused=self._is_refused(state),
                is_listed=True,
            )
            if origin is None:
                continue

            # Move the study to the end of the dict, so that the record's size limit drops only deleted studies.
            recorded = origins.pop(origin.study, origin)
            sources = recorded.sources or self._find_sources(state)
            origins[origin.study] = replace(origin, sources=sources)

        if not origins:
            return
        write_origins(self._state, list(origins.values()))
        if self._state == INSTALLED_STATE_DIR:  # the trainer's container, in which check runs, has only this directory
            socket_directory = (INSTALLED_STATE_DIR / SOCKET).parent
            write_origins(socket_directory, list(origins.values()))

    def _read(self) -> list[CodeOrigin]:
        try:
            return read_origins(self._state)
        except CorruptOriginsError:
            moved_to = quarantine(self._state / ORIGINS_FILE)
            log.warning("%s is corrupt, and was moved to %s", ORIGINS_FILE, moved_to)
            return []
