"""Begins the training of the studies that this site has started, once their scripts' sums have ended."""

import logging

from msgspec import UNSET
from msgspec.structs import replace

from appliance.common.errors import OperatorError
from appliance.common.ids import Digest
from appliance.common.timing import Backoff
from appliance.federation.runtime.handler import Context, Handler
from appliance.federation.studies.script_sums import recorded_sums
from appliance.federation.studies.state import StudyState
from appliance.federation.studies.variants import find_model_error
from appliance.node.handlers.operator_requests import RequestHandler
from appliance.node.handlers.participant_jobs import TrainerStoppedError
from appliance.node.study_start import StudyStarter
from appliance.protocol.operator_requests import BeginTraining, SetStudyState
from appliance.protocol.study import InitialModel

log = logging.getLogger(__name__)


class TrainingStarter(Handler):
    """Has the trainer create the initial model from the totals, and submits it. Runs on the event loop."""

    def __init__(self, context: Context, starter: StudyStarter, requests: RequestHandler) -> None:
        super().__init__(context)
        self._starter = starter
        self._requests = requests
        self._retry = Backoff(initial_s=1.0, max_s=30.0)
        self._is_working = False

    def tick(self) -> None:
        """Begin the first study that is due."""
        if self._is_working or self._core.leader is None:
            return

        state = next(filter(self._is_due, self._core.studies.unfinished()), None)
        if state is not None and self._retry.try_attempt(state.start, self._clock()):
            self._is_working = True
            self._executor.spawn(self._begin(state))

    def _is_due(self, state: StudyState) -> bool:
        if not state.awaits_initial_model or state.state != "open" or state.started_by != self._core.node:
            return False
        return recorded_sums(state).digest in self._core.stored

    async def _begin(self, state: StudyState) -> None:
        name = state.study.name
        pins: list[Digest] = []
        try:
            request = await self._build_request(state, pins)
            await self._requests.submit(request)
        except OperatorError as error:
            log.info("study %s: its training has not begun yet: %s", name, error)
        finally:
            self._core.retention.unpin_models(pins)
            self._is_working = False

    async def _build_request(self, state: StudyState, pins: list[Digest]) -> BeginTraining | SetStudyState:
        """Return the request that begins the training, or that pauses the study. Raises TrainerStoppedError."""
        name = state.study.name
        try:
            return BeginTraining(name=name, digest=state.digest, first=await self._create_model(state, pins))
        except TrainerStoppedError:
            raise
        except OperatorError as error:
            log.warning("study %s: pausing it, because its initial model can't be created: %s", name, error)
            return SetStudyState(study=name, to="pause", digest=state.digest, lacks_model=True)

    async def _create_model(self, state: StudyState, pins: list[Digest]) -> InitialModel:
        deferred = state.initial
        original = state.terms_of(self._core.node).variant_of
        model = await self._starter.prepare_initial_model(
            state.study.as_approved,
            deferred.base or None,
            deferred.source or None,
            pins,
            variant_of=UNSET if original is None else original.digest,
            sums=recorded_sums(state),
        )
        model = replace(model, bundle=deferred.bundle, base=deferred.base)
        if error := find_model_error(self._core.studies.by_name, state, model):
            raise OperatorError(error)
        return model
