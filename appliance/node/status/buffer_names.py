"""Names the buffer in which a site differs from the starting site. Its report has an index, and so carries no text."""

import contextlib

from msgspec import UNSET

from appliance.aggregation.model_description import read_description
from appliance.common.errors import ApplianceError
from appliance.common.ids import Digest
from appliance.common.text_sanitizing import escape_unprintable
from appliance.federation.storage.models import ModelStore
from appliance.federation.studies.state import StudyState
from appliance.protocol.messages import SiteProblem

_MAX_NAME_LENGTH = 200


class BufferNames:
    def __init__(self, models: ModelStore) -> None:
        self._models = models
        self._names: dict[Digest, list[str]] = {}
        """By initial model, for the studies in which a site has reported a buffer."""

    def find(self, state: StudyState, problem: SiteProblem) -> str:
        """Return the name of the buffer; empty for another problem, or if this node lacks the study's model."""
        if not problem.failure or problem.failure.buffer is UNSET:
            return ""

        initial = state.initial.digest
        if initial not in self._names:
            models = state.lineage.models
            with contextlib.suppress(ApplianceError):
                description = read_description(self._models.open_unverified(models[-1].digest if models else initial))
                self._names[initial] = [] if description is None else list(description.buffers)

        names = self._names.get(initial, [])
        if problem.failure.buffer >= len(names):
            return ""
        return escape_unprintable(names[problem.failure.buffer][:_MAX_NAME_LENGTH])
