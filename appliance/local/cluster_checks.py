"""Helpers for observing a local cluster: polling with a timeout, leader lookup, and safety checks."""

import time
from collections import defaultdict
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import TypeVar

import msgspec

from appliance.common.errors import OperatorError
from appliance.common.ids import Digest, NodeName, Term, Version
from appliance.local.cluster import LocalCluster, NodeProcess
from appliance.node.monitoring.history import Election
from appliance.operator.client import NodeApi
from appliance.operator.views import LineageEntry, Status

T = TypeVar("T")

POLL_S = 0.02
WITHIN_S = 120.0


def until(condition: Callable[[], T | None], what: str, within_s: float = WITHIN_S, every_s: float = POLL_S) -> T:
    """Poll ``condition`` until it returns a truthy value, and return that. Raises OperatorError on timeout."""
    end = time.monotonic() + within_s
    while time.monotonic() < end:
        found = condition()
        if found:
            return found
        time.sleep(every_s)
    raise OperatorError(f"timed out after {within_s:.0f} s waiting for {what}")


def statuses(nodes: Iterable[NodeProcess]) -> list[Status]:
    """Return the status of every node that responds."""
    return [status for status in (node.status() for node in nodes) if status is not None]


def all_have(version: Version, seen: Iterable[Status | None]) -> bool:
    """Return whether every node responded with at least this model version. Commits reach nodes at different times."""
    return all(status is not None and status.model is not None and status.model.version >= version for status in seen)


def fullest(lineages: Iterable[list[LineageEntry]]) -> list[LineageEntry]:
    """Return the most complete lineage. Models and their metrics reach nodes at different times."""
    return max(lineages, key=lambda models: (len(models), sum(model.metrics is not None for model in models)))


def trains_again(status: Status) -> bool:
    """Return whether a node is training for a round for which it already has an update. That must never happen."""
    return status.progress is not None and status.update is not None and status.update.round == status.round


def elections(node: NodeProcess) -> list[Election]:
    """Return the role changes that a node has observed. Raises OperatorError if it does not respond."""
    return msgspec.json.decode(NodeApi(node.config.state).get("/v1/elections"), type=list[Election])


def leader_of_all(cluster: LocalCluster, version: Version | None = None) -> NodeProcess | None:
    """Return the leader if every node follows it, sees no peer down, and has at least ``version``; else None."""
    seen = statuses(cluster.nodes)
    leaders = {status.leader for status in seen}
    leader = leaders.pop() if len(leaders) == 1 else None
    complete = len(seen) == len(cluster.nodes) and all("down" not in status.peers.values() for status in seen)
    if version is not None:
        complete = complete and all_have(version, seen)
    return cluster[leader] if leader is not None and complete else None


class Safety:
    """Checks the nodes' reports for safety violations: forked lineages, and two leaders in one term.

    A node's election history is lost when it is killed, so call ``check`` before each kill.

    Attributes:
        violations: a description of each violation.
        leaders: the nodes reported as leader, by term.
    """

    def __init__(self) -> None:
        self.problems: list[str] = []
        self.leaders: dict[Term, set[NodeName]] = defaultdict(set)
        self._longest: list[Digest] = []

    def look(self, nodes: Iterable[NodeProcess]) -> None:
        """Check the reports of every node that responds."""
        for node in nodes:
            with suppress(OperatorError):
                self._look_at_elections(node.name, elections(node))
                self._look_at_lineage(node.name, [model.digest for model in node.lineage()])

    def _look_at_elections(self, name: NodeName, seen: list[Election]) -> None:
        for election in seen:
            leaders = self.leaders[election.term]
            if election.after == "leader" and election.node not in leaders:
                leaders.add(election.node)
                if len(leaders) > 1:
                    self.problems.append(f"{name} reports multiple leaders in term {election.term}: {sorted(leaders)}")

    def _look_at_lineage(self, name: NodeName, lineage: list[Digest]) -> None:
        if lineage[: len(self._longest)] != self._longest[: len(lineage)]:
            self.problems.append(f"the lineage of {name} forks from another node's: {lineage} and {self._longest}")
        self._longest = max(self._longest, lineage, key=len)
