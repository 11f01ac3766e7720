"""Remembers why a study's next result was not committed, for ``status``."""

from typing import NamedTuple

from appliance.common.ids import Digest, Round, StudyName
from appliance.federation.studies.state import StudyState
from appliance.federation.studies.state_machine import Studies
from appliance.protocol.model_metadata import GlobalModel


class _Rejection(NamedTuple):
    """The rejected results of a study that would have followed ``head``: their number, and the latest reason."""

    head: GlobalModel | None
    attempts: int
    reason: str


class Rejections:
    """This node's observations of results that are rejected.

    Attributes:
        unmasked: the latest round that this node has unmasked, and the resulting model.
    """

    def __init__(self) -> None:
        self.unmasked: tuple[Round, Digest] | None = None
        self._by_study: dict[StudyName, _Rejection] = {}

    def record(self, studies: Studies, name: StudyName, reason: str) -> None:
        self._by_study = {study: each for study, each in self._by_study.items() if study in studies.by_name}
        if (state := studies.by_name.get(name)) is not None:
            head = state.lineage.head
            previous = self._by_study.get(name)
            attempts = previous.attempts if previous is not None and previous.head == head else 0
            self._by_study[name] = _Rejection(head=head, attempts=attempts + 1, reason=reason)

    def repeated_reason(self, study: StudyState) -> str:
        """Return the reason why a study's next result was rejected more than once; otherwise an empty string."""
        rejection = self._by_study.get(study.study.name)
        is_repeated = rejection is not None and rejection.head == study.lineage.head and rejection.attempts > 1
        return rejection.reason if rejection is not None and is_repeated else ""
