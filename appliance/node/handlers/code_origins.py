"""Records which member proposed each study's code, in the file that ``appliance.consent.code_origins`` defines."""

import contextlib
import logging
from collections.abc import Callable, Collection, Iterator
from pathlib import Path
from typing import NamedTuple

from msgspec import UnsetType
from msgspec.structs import replace

from appliance.common.errors import ApplianceError, OperatorError, StateError
from appliance.common.ids import Digest, NodeName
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


class _Code(NamedTuple):
    """The code of a study's settings, with its ``task.bundle`` and that bundle's archive."""

    origin: CodeOrigin
    bundle: Digest | UnsetType
    archive: Digest | UnsetType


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

        with_code = [code for state in self._core.studies.by_name.values() for code in self._find_code(state)]
        current = {(code.origin, self._has_bundle(code)) for code in with_code}
        try:
            if (current, proposals) != self._recorded_facts:
                self._record(with_code, proposals)
        except StateError as error:
            self._executor.report_fault("state", error)
            self._retry_at = self._clock() + RETRY_INTERVAL_S
        else:
            self._recorded_facts = current, proposals
            self._recorded_inputs = inputs

    def _find_code(self, state: StudyState) -> Iterator[_Code]:
        """Yield the code of each of a study's revisions, and of its pending amendment."""
        node = self._core.node
        authors: dict[Digest | None, NodeName] = {}
        for revision in state.revisions_and_amendment:
            study = revision.study
            by = authors.setdefault(study.task.code_digest, revision.by)  # other rounds or sites make no author
            approvals = revision.approvals if revision is state.amendment else state.approvals
            is_refused = approvals.get(node) is False
            if origin := CodeOrigin.of_study(study, by=by, is_own=by == node, is_refused=is_refused, is_listed=True):
                yield _Code(origin=origin, bundle=study.task.bundle, archive=revision.initial.bundle)

    def _has_bundle(self, code: _Code) -> bool:
        return code.archive in self._core.stored

    def _find_sources(self, code: _Code) -> Digest | None:
        """Return the digest of the sources in a study's bundle; None if this node has no valid bundle for it."""
        if code.bundle and self._has_bundle(code):
            with contextlib.suppress(OperatorError):  # an invalid bundle can't be written for a review either
                bundle = self._read_bundle(code.bundle)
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

    def _record(self, codes: list[_Code], proposals: list[Proposal]) -> None:
        origins = {origin.study: replace(origin, is_listed=False) for origin in self._read()}
        for proposed in filter(None, map(self._proposal_origin, proposals)):
            origins[proposed.study] = proposed
        for code in codes:
            origin = code.origin
            # Move the study to the end of the dict, so that the record's size limit drops only deleted studies.
            recorded = origins.pop(origin.study, origin)
            sources = recorded.sources or self._find_sources(code)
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
