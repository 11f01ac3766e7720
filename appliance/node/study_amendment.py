"""Amends studies: this site's trainer tries any changed code, then the leader commits the amendment as pending."""

import asyncio

from msgspec.structs import replace

from appliance.aggregation.model_description import find_tensor_difference
from appliance.common.errors import OperatorError
from appliance.common.ids import Digest
from appliance.federation.runtime.handler import Context, Handler
from appliance.federation.studies.amendments import find_settings_error
from appliance.federation.studies.state import StudyState
from appliance.node.handlers.amendment_rollbacks import find_amendment_starts
from appliance.node.handlers.operator_requests import RequestHandler
from appliance.node.study_start import StudyStarter
from appliance.protocol.amendment_rules import changes_code
from appliance.protocol.operator_requests import AmendStudy
from appliance.protocol.study import InitialModel, Study
from appliance.study_setup.start_rules import find_membership_error, validate_initial_model
from appliance.task_types.registry import task_type

_NEW_STUDY = "nothing was changed. Keep the network as it was, or start a new study"


class StudyAmender(Handler):
    """Proposes the amendments that operators submit. Runs on the event loop."""

    def __init__(self, context: Context, starter: StudyStarter, requests: RequestHandler) -> None:
        super().__init__(context)
        self._starter = starter
        self._requests = requests

    async def amend(self, amended: Study, bundle: Digest | None) -> None:
        """Propose an amendment, and return once it is committed. Raises OperatorError.

        Args:
            bundle: the digest of the uploaded archive of the amended code; None if this node has that code.
        """
        pins = [] if bundle is None else [bundle]
        try:
            state = self._validate(amended)
            initial = state.initial
            if changes_code(state.study, amended) or (amended.amends and amended.amends.reset):
                archive = await self._starter.prepare_bundle(amended, bundle, pins)
                initial = await self._try_code(state, amended, pins)
                initial = replace(initial, bundle=archive)
            await self._requests.submit(AmendStudy(study=amended, first=initial))
        finally:
            self._core.retention.unpin_models(pins)
        await self._starter.wait_for_copies(amended, [initial.bundle] if initial.bundle else [])

    def _validate(self, amended: Study) -> StudyState:
        core = self._core
        state = core.studies.by_name.get(amended.name)
        if state is None:
            raise OperatorError(f"there is no study {amended.name}", remedy="see p2pfl-node study list")
        if problem := find_settings_error(state, core.node, amended):
            raise OperatorError(problem)
        if problem := find_membership_error(amended, [*self._mesh.peers, core.node]):
            raise OperatorError(problem)
        if core.node not in state.controlling_sites(core.membership.sites):
            raise OperatorError(f"this site takes no part in the study {amended.name}, so it can't amend it")

        task_type(amended.task).validate(amended)
        return state

    async def _try_code(self, state: StudyState, amended: Study, pins: list[Digest]) -> InitialModel:
        """Have the trainer run the amended code on the latest model, and return the study's updated description."""
        current = state.initial
        head = state.lineage.models[-1].digest
        if head not in self._core.stored:
            raise OperatorError(f"this node has not received the latest model of {amended.name}", remedy="try again")
        self._starter.pin(head, pins)

        tried = await self._starter.create_initial_model(
            amended, base=head, source=head, sums=current.sums, amendments=find_amendment_starts(state)
        )
        self._starter.pin(tried.digest, pins)
        if difference := await asyncio.to_thread(self._compare, head, tried.digest):
            raise OperatorError(f"the amended code does not fit the study's model: {difference}", remedy=_NEW_STUDY)
        if (tried.classes, tried.multi_label) != (current.classes, current.multi_label):
            raise OperatorError("the amended code scores other classes than the study", remedy=_NEW_STUDY)

        initial = replace(current, task=tried.task, metrics=tried.metrics, has_own_loop=tried.has_own_loop)
        validate_initial_model(amended, initial)
        return initial

    def _compare(self, model: Digest, other: Digest) -> str:
        return find_tensor_difference(self._models.open_unverified(model), self._models.open_unverified(other))
