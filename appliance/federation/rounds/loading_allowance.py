"""The time by which a round may exceed its deadline, because another study has made the sites load their data again."""

from collections.abc import Collection

from appliance.common.ids import StudyName
from appliance.federation.studies.round_plan import RoundPlan
from appliance.protocol.model_metadata import GlobalModel

MAX_DEADLINES = 10
MAX_ALLOWANCE_S = 3600.0
"""The leader can't tell a slow load from a program that hangs. A longer deadline is allowed once."""


class LoadingAllowance:
    """Follows the announcements and the commits. Every node does, so that followers grant what the leader takes."""

    def __init__(self) -> None:
        self._in_round: StudyName | None = None
        self._loading_rounds: dict[StudyName, int] = {}
        """For each study, the number of its next rounds in which a site may have to load."""

    def on_announced(self, study: StudyName, unfinished: Collection[StudyName]) -> None:
        """Record that the trainers work for a study, and so have unloaded all others."""
        rounds = {name: self._loading_rounds.get(name, 0) for name in unfinished}
        unloaded = rounds.keys() - {study}
        has_new_study = bool(rounds.keys() - self._loading_rounds.keys())
        if has_new_study:  # a trainer has created its initial model
            unloaded |= rounds.keys() & self._loading_rounds.keys()

        for name in unloaded:
            # A site that has finished an interrupted round loads only for the round after it.
            needed = 2 if name == self._in_round else 1
            rounds[name] = max(rounds[name], needed)
        self._loading_rounds = rounds
        self._in_round = study

    def on_committed(self, model: GlobalModel) -> None:
        if model.study == self._in_round:
            self._in_round = None
        if model.updates and self._loading_rounds.get(model.study):
            self._loading_rounds[model.study] -= 1

    def seconds(self, plan: RoundPlan) -> float:
        """Return the allowance of a plan's round; 0 if its study has not been interrupted."""
        follows_other_study = plan.head is not None and plan.head.round + 1 < plan.round
        if not follows_other_study and not self._loading_rounds.get(plan.study.name):
            return 0.0

        deadline_s = plan.study.rounds.deadline_s
        allowance_s = min(MAX_DEADLINES * deadline_s, MAX_ALLOWANCE_S)
        return max(deadline_s, allowance_s)
