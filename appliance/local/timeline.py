"""Merged timeline of all nodes' role changes, for the paper's Table II."""

from dataclasses import dataclass

from appliance.common.ids import NodeName, Term
from appliance.node.monitoring.history import Election

LETTERS = {"follower": "F", "candidate": "C", "leader": "L", "dead": "-"}


@dataclass(frozen=True, slots=True)
class Row:
    """One row of Table II.

    Attributes:
        after_s: seconds since the start.
        event: a description of the event.
        term: the highest term that any node has reported so far.
        states: each node's role after the event: F, C, L, or - if it is dead.
    """

    after_s: float
    what: str
    term: Term
    states: dict[NodeName, str]


@dataclass(frozen=True, slots=True)
class _Change:
    at: float
    node: NodeName
    state: str
    what: str
    term: Term = 0


class Timeline:
    """Merges the nodes' own role changes with external events such as kills, ordered by this machine's clock."""

    def __init__(self, nodes: list[NodeName], started_at: float) -> None:
        """All nodes start as followers."""
        self._nodes = nodes
        self._started_at = started_at
        self._changes: set[_Change] = set()

    def add_elections(self, node: NodeName, elections: list[Election]) -> None:
        """Add a node's own role changes, ignoring duplicates and its reports about other nodes."""
        for election in elections:
            if election.node == node:
                what = f"{node} {_verb(election)}"
                self._changes.add(_Change(election.at, node, election.after, what, election.term))

    def add(self, at: float, node: NodeName, state: str, what: str) -> None:
        """Add an external event, such as a kill."""
        self._changes.add(_Change(at, node, state, what))

    def rows(self) -> list[Row]:
        """Return the table, oldest first."""
        states = dict.fromkeys(self._nodes, "F")
        rows = [Row(0.0, "start", 0, dict(states))]
        for change in sorted(self._changes, key=lambda change: change.at):
            states[change.node] = LETTERS[change.state]
            term = max(change.term, rows[-1].term)
            rows.append(Row(max(0.0, change.at - self._started_at), change.what, term, dict(states)))
        return rows


def _verb(election: Election) -> str:
    match election.before, election.after:
        case _, "leader":
            return "is elected"
        case _, "candidate":
            return "campaigns"
        case "leader", _:
            return "steps down"
        case _:
            return "follows"
