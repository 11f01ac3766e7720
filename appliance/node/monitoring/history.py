"""What happened lately, for people: who led, who did what, and what was wrong."""

from collections import deque
from collections.abc import Collection, Iterable, Iterator

import msgspec
from msgspec import Struct

from appliance.common.absence import listed
from appliance.common.ids import NodeName, Term
from appliance.operator.views import EventView
from appliance.rounds.studies import StudyState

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


# The state changes that this node saw, for ``/v1/elections`` (paper: Table II).


MAX_ELECTIONS = 1000


class Election(Struct, frozen=True, rename={"before": "from", "after": "to"}):
    """One change of a node's role.

    Attributes:
        at: seconds since 1970 on the wall clock of the node that saw it.
        before, after: ``follower``, ``candidate`` or ``leader``; ``unknown`` for what this node could not see.
    """

    at: float
    term: Term
    node: NodeName
    before: str
    after: str


class Elections:
    """The last thousand changes, oldest first: its own as they happen, the other nodes' as consensus tells them."""

    def __init__(self, node: NodeName) -> None:
        self._node = node
        self._role = "follower"
        self._leader: NodeName | None = None
        self._changes: deque[Election] = deque(maxlen=MAX_ELECTIONS)

    def observe(self, role: str, term: Term, leader: NodeName | None, at: float) -> None:
        """Note this node's role and whom it follows, as of wall time ``at``."""
        if role != self._role:
            self._changes.append(Election(at, term, self._node, self._role, role))
            self._role = role
        if leader is not None and leader != self._leader:
            if self._leader is not None and self._leader != self._node:
                self._changes.append(Election(at, term, self._leader, "leader", "unknown"))
            if leader != self._node:
                self._changes.append(Election(at, term, leader, "unknown", "leader"))
            self._leader = leader

    def encode(self) -> bytes:
        """Return the changes as a JSON array."""
        return msgspec.json.encode(list(self._changes))
