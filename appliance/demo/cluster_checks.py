"""Helpers for observing a local cluster: polling with a timeout, leader lookup, and safety checks."""

import time
from collections import defaultdict
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import TypeVar

import msgspec

from appliance.common.errors import OperatorError
from appliance.common.ids import Digest, NodeName, Term, Version
from appliance.demo.cluster import LocalCluster, NodeProcess
from appliance.node.status.history import RoleChange
from appliance.sdk.client import NodeApi
from appliance.sdk.views.models import LineageEntry
from appliance.sdk.views.status import Status

T = TypeVar("T")

POLL_INTERVAL_S = 0.02
DEFAULT_TIMEOUT_S = 120.0


def wait_until(
    condition: Callable[[], T | None],
    description: str,
    timeout_s: float = DEFAULT_TIMEOUT_S,
    interval_s: float = POLL_INTERVAL_S,
) -> T:
    """Poll ``condition`` until it returns a truthy value, and return that. Raises OperatorError on timeout."""
    deadline = time.monotonic() + timeout_s
    while time.monotonic() < deadline:
        result = condition()
        if result:
            return result
        time.sleep(interval_s)
    raise OperatorError(f"timed out after {timeout_s:.0f} s waiting for {description}")


def fetch_statuses(nodes: Iterable[NodeProcess]) -> list[Status]:
    """Return the status of every node that responds."""
    statuses = [node.status() for node in nodes]
    return [status for status in statuses if status is not None]


def all_have_version(version: Version, reports: Iterable[Status | None]) -> bool:
    """Return whether every node responded with at least this model version. Commits reach nodes at different times."""
    for status in reports:
        if status is None or status.model is None:
            return False
        if status.model.version < version:
            return False
    return True


def most_complete_lineage(lineages: Iterable[list[LineageEntry]]) -> list[LineageEntry]:
    """Return the lineage with the most models, then the most metrics. Both reach the nodes at different times."""

    def completeness(lineage: list[LineageEntry]) -> tuple[int, int]:
        evaluated = [model for model in lineage if model.metrics is not None]
        return len(lineage), len(evaluated)

    return max(lineages, key=completeness)


def is_retraining(status: Status) -> bool:
    """Return whether a node is training for a round for which it already has an update. That must never happen."""
    update = status.update
    if update is None or status.nodes[status.node].training != update.study:
        return False

    for study in status.studies:
        if study.name == update.study and study.round is not None:
            return update.round > study.round
    return False


def fetch_elections(node: NodeProcess) -> list[RoleChange]:
    """Return the role changes that a node has observed. Raises OperatorError if it does not respond."""
    body = NodeApi(node.config.state).get("/v1/elections")
    return msgspec.json.decode(body, type=list[RoleChange])


def agreed_leader(cluster: LocalCluster, version: Version | None = None) -> NodeProcess | None:
    """Return the leader if all nodes follow it, see no peer down, and have at least model ``version``; else None."""
    reports = fetch_statuses(cluster.nodes)
    if len(reports) != len(cluster.nodes):
        return None
    if any("down" in status.peers.values() for status in reports):
        return None
    if version is not None and not all_have_version(version, reports):
        return None

    leaders = {status.leader for status in reports}
    if len(leaders) != 1:
        return None
    leader = leaders.pop()
    return None if leader is None else cluster[leader]


class SafetyChecker:
    """Checks the nodes' reports for safety violations: diverging model lineages, and two leaders in one term.

    A node's election history is lost when it is killed, so call ``check`` before each kill.

    Attributes:
        violations: a description of each violation.
        leaders: the nodes reported as leader, by term.
    """

    def __init__(self) -> None:
        self.violations: list[str] = []
        self.leaders: dict[Term, set[NodeName]] = defaultdict(set)
        self._longest_lineage: list[Digest] = []

    def check(self, nodes: Iterable[NodeProcess]) -> None:
        """Check the reports of every node that responds."""
        for node in nodes:
            with suppress(OperatorError):
                self._check_elections(node.name, fetch_elections(node))
                self._check_lineage(node.name, [model.digest for model in node.lineage()])

    def _check_elections(self, name: NodeName, reports: list[RoleChange]) -> None:
        for election in reports:
            leaders = self.leaders[election.term]
            if election.after == "leader" and election.node not in leaders:
                leaders.add(election.node)
                if len(leaders) > 1:
                    self.violations.append(
                        f"{name} reports multiple leaders in term {election.term}: {sorted(leaders)}"
                    )

    def _check_lineage(self, name: NodeName, lineage: list[Digest]) -> None:
        common_length = min(len(lineage), len(self._longest_lineage))
        if lineage[:common_length] != self._longest_lineage[:common_length]:
            self.violations.append(
                f"the lineage of {name} forks from another node's: {lineage} and {self._longest_lineage}"
            )
        self._longest_lineage = max(self._longest_lineage, lineage, key=len)
