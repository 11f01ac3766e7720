"""What happened lately, for people: who led, who did what, and what was wrong."""

from collections import deque
from collections.abc import Collection, Iterable, Iterator

from appliance.operator.views import EventView
from appliance.rounds.studies import StudyState
from appliance.words.ids import NodeName
from appliance.words.sites import listed

MAX_EVENTS = 300


class History:
    """The newest events. What operators did to studies comes again from the log after a restart; all else is gone."""

    def __init__(self) -> None:
        self._events: deque[EventView] = deque(maxlen=MAX_EVENTS)
        self._members: frozenset[NodeName] = frozenset()

    def add(self, at: float, text: str) -> None:
        """Something happened; ``at``: by the clock of the machine that tells it."""
        self._events.append(EventView(at, text))

    def members(self, present: Collection[NodeName], at: float) -> None:
        """These nodes belong to the cluster now."""
        before, self._members = self._members, frozenset(present)
        came, went = self._members - before, before - self._members
        if before and came:
            self.add(at, f"{listed(came)} {'joins' if len(came) == 1 else 'join'} the cluster")
        if went:
            self.add(at, f"{listed(went)} {'leaves' if len(went) == 1 else 'leave'} the cluster")

    def events(self, studies: Iterable[StudyState]) -> list[EventView]:
        """Return all events, with those that the studies remember; the newest last."""
        found = {*self._events, *(event for study in studies for event in _of_study(study))}
        return sorted(found, key=lambda event: event.at)[-MAX_EVENTS:]


def _of_study(study: StudyState) -> Iterator[EventView]:
    name = study.study.name
    yield EventView(study.at, f"{study.by} starts the study {name}")
    for model in study.lineage.models:
        if model.rolled_back_to is not None:
            text = f"{name} goes back to version {model.rolled_back_to}: {model.because}"
            yield EventView(model.committed_at, text)
