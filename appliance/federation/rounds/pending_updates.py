"""A site's finished updates, of which each study has at most one."""

from collections.abc import Callable, Iterable
from dataclasses import replace

from appliance.common.ids import Round, StudyName
from appliance.federation.rounds.actions import DiscardUpdate
from appliance.federation.rounds.exchange_interfaces import FinishedUpdate
from appliance.protocol.model_metadata import GlobalModel


class PendingUpdates:
    """Keeps each update until its own study commits or ends. Sans-I/O: the caller executes the returned actions.

    Rounds are numbered across all studies. If another study uses an update's round, the update moves to the next one.
    """

    def __init__(self, stored: Iterable[FinishedUpdate]) -> None:
        self.by_study = {update.study: update for update in stored}
        self._last_commits: dict[StudyName, Round] = {}
        self._next_round: Round = 0

    def add(self, update: FinishedUpdate) -> list[DiscardUpdate]:
        """Keep a new update, unless its study has committed during the training."""
        self.by_study[update.study] = replace(update, round=max(update.round, self._next_round))
        if update.round <= self._last_commits.get(update.study, -1):
            return [self.discard(update)]
        return []

    def find(self, update_id: bytes) -> FinishedUpdate | None:
        return next((update for update in self.by_study.values() if update.update_id == update_id), None)

    def on_committed(self, models: Iterable[GlobalModel], next_round: Round) -> list[DiscardUpdate]:
        """Discard the updates that these entries have used or replaced. Each study's entries are in log order."""
        discards = []
        for model in models:
            self._last_commits[model.study] = model.round
            update = self.by_study.get(model.study)
            if update is not None and update.round <= model.round:
                key_id = model.key_id if model.base == update.base else b""
                discards.append(self.discard(update, key_id))

        self._next_round = next_round
        for study, update in self.by_study.items():
            if update.round < next_round:
                self.by_study[study] = replace(update, round=next_round)
        return discards

    def discard_ended(self, has_ended: Callable[[StudyName], bool]) -> list[DiscardUpdate]:
        """Discard the updates of the studies that have ended at this site."""
        # After a restart, the applied log may not have reached an update's round, or even its study.
        current = [update for update in self.by_study.values() if update.round == self._next_round]
        return [self.discard(update) for update in current if has_ended(update.study)]

    def discard(self, update: FinishedUpdate, key_id: bytes = b"") -> DiscardUpdate:
        del self.by_study[update.study]
        return DiscardUpdate(update_id=update.update_id, key_id=key_id)
