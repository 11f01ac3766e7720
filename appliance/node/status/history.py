"""In-memory history for operators: recent events (leaders, operator actions, problems) and role changes."""

from collections import deque
from collections.abc import Collection, Iterable, Iterator

import msgspec
from msgspec import Struct

from appliance.common.absence_reasons import format_names
from appliance.common.ids import NodeName, Term
from appliance.federation.studies.index import Memo
from appliance.federation.studies.state import StudyState
from appliance.federation.studies.state_machine import Studies
from appliance.sdk.views.status import EventView

MAX_EVENTS = 300


class History:
    """The most recent events. After a restart, only study operations reappear, replayed from the consensus log."""

    def __init__(self) -> None:
        self._events: deque[EventView] = deque(maxlen=MAX_EVENTS)
        self._members: frozenset[NodeName] = frozenset()
        self._finished_events = Memo[list[EventView]]()

    def add(self, at: float, text: str) -> None:
        """Record an event. ``at``: the wall-clock time on the machine that reported it."""
        self._events.append(EventView(at=at, text=text))

    def record_members(self, members: Collection[NodeName], at: float) -> None:
        """Record the nodes that joined or left since the previous call."""
        previous = self._members
        self._members = frozenset(members)
        joined = self._members - previous
        left = previous - self._members

        if previous and joined:
            self.add(at, f"{format_names(joined)} joined the cluster")
        if left:
            self.add(at, f"{format_names(left)} left the cluster")

    def events(self, studies: Studies) -> list[EventView]:
        """Return the recorded events and the events that follow from the studies' states, oldest first."""
        index = studies.index
        finished = self._finished_events.get(lambda: _latest_events((), index.finished), inputs=(index,))
        return _latest_events([*self._events, *finished], studies.unfinished())


def _latest_events(known: Iterable[EventView], studies: Iterable[StudyState]) -> list[EventView]:
    events = set(known)
    for study in studies:
        events.update(_study_events(study))

    oldest_first = sorted(events, key=lambda event: event.at)
    return oldest_first[-MAX_EVENTS:]


def _study_events(study: StudyState) -> Iterator[EventView]:
    name = study.study.name
    yield EventView(at=study.started_at, text=f"{study.started_by} starts the study {name}")

    for model in study.lineage.models:
        if model.rolled_back_to is not None:
            if study.study.kind.has_model:
                text = f"{name} rolled back to version {model.rolled_back_to}: {model.because}"
            else:
                text = f"{name} repeats a sum: {model.because}"
            yield EventView(at=model.committed_at, text=text)
        elif model.question and model.question.is_final and not study.study.is_summing:
            yield EventView(at=model.committed_at, text=f"{name} finished: {study.state_reason}")


MAX_ELECTIONS = 1000


class RoleChange(Struct, frozen=True, rename={"before": "from", "after": "to"}):
    """One change of a node's role.

    Attributes:
        at: Unix time on the node that observed the change.
        before, after: ``follower``, ``candidate`` or ``leader``; ``unknown`` if this node could not observe the role.
    """

    at: float
    term: Term
    node: NodeName
    before: str
    after: str


class ElectionHistory:
    """The last 1,000 role changes seen by this node, oldest first, for ``/v1/elections`` (Behera et al., Table II).

    This node observes its own role directly. It infers the role changes of other nodes from changes of the leader.
    """

    def __init__(self, node: NodeName) -> None:
        self._node = node
        self._role = "follower"
        self._leader: NodeName | None = None
        self._changes: deque[RoleChange] = deque(maxlen=MAX_ELECTIONS)

    def observe(self, role: str, term: Term, leader: NodeName | None, at: float) -> None:
        """Record this node's role and the known leader at wall-clock time ``at``."""
        if role != self._role:
            self._changes.append(RoleChange(at=at, term=term, node=self._node, before=self._role, after=role))
            self._role = role

        if leader is not None and leader != self._leader:
            if self._leader is not None and self._leader != self._node:
                self._changes.append(RoleChange(at=at, term=term, node=self._leader, before="leader", after="unknown"))
            if leader != self._node:
                self._changes.append(RoleChange(at=at, term=term, node=leader, before="unknown", after="leader"))
            self._leader = leader

    def encode(self) -> bytes:
        """Return the changes as a JSON array."""
        return msgspec.json.encode(list(self._changes))
