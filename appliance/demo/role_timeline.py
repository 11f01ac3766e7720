"""Merged timeline of all nodes' role changes, in the form of Table II of Behera et al."""

from dataclasses import dataclass

from appliance.common.ids import NodeName, Term
from appliance.node.status.history import RoleChange

ROLE_LETTERS = {"follower": "F", "candidate": "C", "leader": "L", "dead": "-"}


@dataclass(frozen=True, slots=True)
class TimelineRow:
    """The roles of all nodes after one event.

    Attributes:
        after_s: seconds since the start.
        event: a description of the event.
        term: the highest term that any node has reported so far.
        states: each node's role after the event: F, C, L, or - if it is dead.
    """

    after_s: float
    event: str
    term: Term
    states: dict[NodeName, str]


@dataclass(frozen=True, slots=True)
class _Change:
    at: float
    node: NodeName
    state: str
    event: str
    term: Term = 0


class Timeline:
    """Merges the nodes' own role changes with external events such as kills, ordered by this machine's clock."""

    def __init__(self, nodes: list[NodeName], started_at: float) -> None:
        """All nodes start as followers."""
        self._nodes = nodes
        self._started_at = started_at
        self._changes: set[_Change] = set()

    def add_elections(self, node: NodeName, elections: list[RoleChange]) -> None:
        """Add a node's own role changes, ignoring duplicates and its reports about other nodes."""
        for election in elections:
            if election.node == node:
                event = f"{node} {_describe_change(election)}"
                change = _Change(at=election.at, node=node, state=election.after, event=event, term=election.term)
                self._changes.add(change)

    def add(self, at: float, node: NodeName, state: str, event: str) -> None:
        """Add an external event, such as a kill."""
        self._changes.add(_Change(at=at, node=node, state=state, event=event))

    def rows(self) -> list[TimelineRow]:
        """Return the table, oldest first."""
        states = dict.fromkeys(self._nodes, "F")
        rows = [TimelineRow(after_s=0.0, event="start", term=0, states=dict(states))]
        for change in sorted(self._changes, key=lambda change: change.at):
            states[change.node] = ROLE_LETTERS[change.state]
            term = max(change.term, rows[-1].term)
            after_s = max(0.0, change.at - self._started_at)
            rows.append(TimelineRow(after_s=after_s, event=change.event, term=term, states=dict(states)))
        return rows


def _describe_change(election: RoleChange) -> str:
    match election.before, election.after:
        case _, "leader":
            return "is elected"
        case _, "candidate":
            return "campaigns"
        case "leader", _:
            return "steps down"
        case _:
            return "follows"
