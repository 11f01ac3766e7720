"""Keeps the record of ``appliance.config.code_origins`` current."""

import contextlib
import logging
from collections.abc import Callable
from pathlib import Path

from msgspec.structs import replace

from appliance.common.errors import OperatorError, StateError
from appliance.common.ids import Digest, NodeName
from appliance.config.code_origins import (
    ORIGINS_FILE,
    CodeOrigin,
    CorruptOriginsError,
    read_origins,
    sources_digest,
    write_origins,
)
from appliance.federation.runtime.handler import Context, Handler
from appliance.federation.studies.state import StudyState
from appliance.protocol.bundle import Bundle
from appliance.site.client import INSTALLED, SOCKET
from appliance.system.files import quarantine

RETRY_INTERVAL_S = 10.0

log = logging.getLogger(__name__)


class CodeOriginHandler(Handler):
    """Writes the record when a study with code is started, refused or deleted. Runs on the event loop."""

    def __init__(self, context: Context, state: Path, read_bundle: Callable[[Digest], Bundle]) -> None:
        super().__init__(context)
        self._state = state
        self._read_bundle = read_bundle
        self._recorded: set[tuple[Digest, NodeName, bool, bool]] | None = None
        self._retry_at = 0.0

    def tick(self) -> None:
        studies = self._core.studies.by_name.values()
        with_code = [state for state in studies if state.study.task.code_digest]
        current = {
            (state.digest, state.started_by, self._is_refused(state), self._has_bundle(state)) for state in with_code
        }
        if current == self._recorded or self._clock() < self._retry_at:
            return

        try:
            self._record(with_code)
        except StateError as error:
            self._executor.report_fault("state", error)
            self._retry_at = self._clock() + RETRY_INTERVAL_S
        else:
            self._recorded = current

    def _is_refused(self, state: StudyState) -> bool:
        return state.approvals.get(self._core.node) is False

    def _has_bundle(self, state: StudyState) -> bool:
        return state.initial.bundle in self._core.stored

    def _find_sources(self, state: StudyState) -> Digest | None:
        if state.study.task.bundle and self._has_bundle(state):
            with contextlib.suppress(OperatorError):  # an invalid bundle can't be written for a review either
                return sources_digest(self._read_bundle(state.study.task.bundle))
        return None

    def _record(self, studies: list[StudyState]) -> None:
        origins = {origin.study: replace(origin, is_listed=False) for origin in self._read()}
        for state in studies:
            origin = CodeOrigin.of_study(
                state.study,
                by=state.started_by,
                is_own=state.started_by == self._core.node,
                is_refused=self._is_refused(state),
                is_listed=True,
            )
            if origin is not None:
                recorded = origins.pop(origin.study, origin)  # so that the limit drops only deleted studies
                origins[origin.study] = replace(origin, sources=recorded.sources or self._find_sources(state))

        if not origins:
            return
        write_origins(self._state, list(origins.values()))
        if self._state == INSTALLED:  # the trainer's container, in which check runs, has only this directory
            write_origins((INSTALLED / SOCKET).parent, list(origins.values()))

    def _read(self) -> list[CodeOrigin]:
        try:
            return read_origins(self._state)
        except CorruptOriginsError:
            log.warning("%s is corrupt, and was moved to %s", ORIGINS_FILE, quarantine(self._state / ORIGINS_FILE))
            return []
