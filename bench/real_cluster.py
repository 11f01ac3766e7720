"""Real nodes that ``init`` creates.

The nodes are reached only through the command line and a few fields of the API, so they can be of another release.
"""

from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TypeVar

import msgspec

from appliance.common.errors import OperatorError
from appliance.demo.cluster_checks import wait_until
from appliance.node.status.history import RoleChange
from appliance.sdk.client import NodeApi
from bench.links.network import SiteNamespace
from bench.peers.programs import Programs
from bench.releases import Release

T = TypeVar("T")

POLL_INTERVAL_S = 0.1


class Commit(msgspec.Struct, frozen=True):
    """A global model: its time in seconds, the number of updates in it, and its training round if it has one."""

    committed_at: float
    updates: int
    study_round: int | None = None


class _Status(msgspec.Struct, frozen=True):
    leader: str | None


class RealCluster:
    """The nodes of one run.

    Args:
        namespaces: where each node runs; by default, all run on the loopback interface.

    Attributes:
        homes: each node's directory, which has the node's name.
    """

    def __init__(
        self, programs: Programs, release: Release, nodes: int, namespaces: Sequence[SiteNamespace] = ()
    ) -> None:
        self._programs = programs
        self._release = release
        self._namespaces = namespaces
        self._directory = programs.directory / "cluster"
        self.homes = [self._directory / f"node{index}" for index in range(nodes)]

    def run_command(self, *arguments: str) -> None:
        """Run the release's ``p2pfl-node`` in the run's directory. Raises OperatorError if it fails."""
        self._programs.run("command", *self._release.command, *arguments, PYTHONPATH=self._release.python_path)
        if failure := self._programs.failure():
            raise OperatorError(failure)

    def create(self, *options: str) -> None:
        """Run ``init`` with these further options."""
        hosts = [f"--host={namespace.address}" for namespace in self._namespaces]
        self.run_command("init", str(self._directory), f"--nodes={len(self.homes)}", *hosts, *options)

    def start_nodes(self, *options: str) -> None:
        """Start all nodes, with these further options of ``run``."""
        for index, home in enumerate(self.homes):
            prefix = self._namespaces[index].command() if self._namespaces else []
            command = [*prefix, *self._release.command, "run", f"--config={home / 'node.toml'}", *options]
            self._programs.start(home.name, *command, PYTHONPATH=self._release.python_path)

    def wait(self, condition: Callable[[], T], what: str, timeout_s: float, interval_s: float = POLL_INTERVAL_S) -> T:
        """Return the condition's first true value. Raises OperatorError on a timeout, or if a program fails."""

        def checked() -> T:
            if failure := self._programs.failure():
                raise OperatorError(failure)
            return condition()

        return wait_until(checked, what, timeout_s, interval_s)

    @property
    def pids(self) -> list[int]:
        """The nodes' process IDs."""
        return [self._programs.pid(home.name) for home in self.homes]

    def leader_at(self, home: Path) -> str | None:
        """Return the leader that a node knows; None if it knows none, or does not respond."""
        try:
            return msgspec.json.decode(NodeApi(home / "state").get("/v1/status"), type=_Status).leader
        except OperatorError:
            return None

    def agreed_leader(self) -> str | None:
        """Return the leader if all nodes know it."""
        leaders = {self.leader_at(home) for home in self.homes}
        return leaders.pop() if len(leaders) == 1 else None

    def commits(self, home: Path | None = None) -> list[Commit]:
        """Return a node's models, starting with the initial one; none if it does not respond. The default is node0."""
        return _fetch_list(home or self.homes[0], "/v1/lineage", Commit)

    def count_elections(self) -> int:
        """Return the number of terms after that of the first leader.

        None of them is a planned rotation, because a leader's default period is 24 h.
        """
        changes = [change for home in self.homes for change in _fetch_list(home, "/v1/elections", RoleChange)]
        first_term = min((change.term for change in changes if change.after == "leader"), default=None)
        return 0 if first_term is None else max(change.term for change in changes) - first_term


def _fetch_list(home: Path, route: str, item: type[T]) -> list[T]:
    try:
        return [msgspec.convert(each, item) for each in msgspec.json.decode(NodeApi(home / "state").get(route))]
    except OperatorError:
        return []
