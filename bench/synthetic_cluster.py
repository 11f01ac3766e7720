"""Real nodes whose sites train nothing, so that a round costs only the exchange.

The nodes are reached only through the command line and a few fields of the API, so they can be of another release.
"""

import contextlib
import os
import shutil
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Generic, TypeVar

import msgspec

from appliance.common.errors import OperatorError
from appliance.local.cluster import cli_command
from appliance.node.status.history import RoleChange
from appliance.sdk.client import NodeApi
from bench.links.network import SiteNamespace
from bench.peers.environments import REPOSITORY
from bench.peers.programs import Programs

T = TypeVar("T")

POLL_INTERVAL_S = 0.1
STUDY = """name = "synthetic"

[task]
name = "ann"
data = "digits"

[rounds]
interval_s = 0.0
{rounds}
[privacy]
exchange = "{exchange}"
"""
SHARED_METRICS = 'site_metrics = "shared"\n'
"""As ``study new`` writes it."""


class Commit(msgspec.Struct, frozen=True):
    """A global model: its time in seconds, and the number of updates in it."""

    committed_at: float
    updates: int


@dataclass(frozen=True, slots=True)
class Release:
    """An installation of p2pfl-node: its command, and the interpreter that has its SDK."""

    command: Sequence[str] = field(default_factory=cli_command)
    python: str = sys.executable
    python_path: str = str(REPOSITORY)

    @classmethod
    def installed_at(cls, program: Path) -> "Release":
        """Return the release whose ``p2pfl-node`` is in a virtual environment."""
        python = program.absolute().with_name("python")
        if not (program.is_file() and python.is_file()):
            raise OperatorError(f"{program} is not the p2pfl-node of a virtual environment")
        return cls([str(program.absolute())], str(python), "")


class SyntheticCluster:
    """The nodes and sites of one run.

    Args:
        namespaces: where each node runs; by default, all run on the loopback interface.
    """

    def __init__(
        self, programs: Programs, release: Release, nodes: int, namespaces: Sequence[SiteNamespace] = ()
    ) -> None:
        self._programs = programs
        self._release = release
        self._namespaces = namespaces
        self._directory = programs.directory / "cluster"
        self._homes = [self._directory / f"node{index}" for index in range(nodes)]

    def start(
        self,
        megabytes: float,
        exchange: str,
        configure: Callable[[str], str] = str,
        rounds: str = "",
        compression: str = "float32",
    ) -> None:
        """Create the cluster and start it. ``configure`` edits each ``node.toml``; ``rounds`` has more study keys."""
        study = STUDY.format(exchange=exchange, rounds=rounds) + (SHARED_METRICS if exchange == "sum" else "")
        study += "" if compression == "float32" else f'\n[delivery]\ncompression = "{compression}"\n'
        command, path = self._release.command, self._release.python_path
        hosts = [f"--host={namespace.address}" for namespace in self._namespaces]
        self._programs.run(
            "init", *command, "init", str(self._directory), f"--nodes={len(self._homes)}", *hosts, PYTHONPATH=path
        )
        if failure := self._programs.failure():
            raise OperatorError(failure)
        # Another release must find the site's code, but not this checkout's packages next to it.
        code = self._programs.directory / "code"
        code.mkdir()
        (code / "bench").symlink_to(Path(__file__).parent)
        for index, home in enumerate(self._homes):
            config = home / "node.toml"
            config.write_text(configure(config.read_text()))
            (home / "study.toml").write_text(study)
            self._programs.start(
                f"site{index}",
                *(self._release.python, "-P", "-m", "bench.synthetic_site", str(megabytes)),
                PYTHONPATH=os.pathsep.join(filter(None, (path, str(code)))),
                P2PFL_SITE=str(home / "state/site/site.sock"),
            )
            prefix = self._namespaces[index].command() if self._namespaces else []
            self._programs.start(
                home.name, *prefix, *command, "run", "--no-trainer", f"--config={config}", PYTHONPATH=path
            )

    @property
    def pids(self) -> list[int]:
        """The nodes' process IDs."""
        return [self._programs.pid(home.name) for home in self._homes]

    def commits(self) -> list[Commit]:
        """Return the first node's models, starting with the initial one; none if it does not respond."""
        return _fetch_list(self._homes[0], "/v1/lineage", Commit)

    def count_elections(self) -> int:
        """Return the number of terms after that of the first leader.

        None of them is a planned rotation, because a leader's default period is 24 h.
        """
        changes = [change for home in self._homes for change in _fetch_list(home, "/v1/elections", RoleChange)]
        first_term = min((change.term for change in changes if change.after == "leader"), default=None)
        return 0 if first_term is None else max(change.term for change in changes) - first_term


def _fetch_list(home: Path, route: str, item: type[T]) -> list[T]:
    try:
        return [msgspec.convert(each, item) for each in msgspec.json.decode(NodeApi(home / "state").get(route))]
    except OperatorError:
        return []


@contextlib.contextmanager
def temporary_programs(logs: Path | None) -> Iterator[Programs]:
    """Provide a directory for one run. Afterwards, kill its programs and copy their logs to ``logs``."""
    with tempfile.TemporaryDirectory(prefix="run-") as directory:
        programs = Programs(Path(directory))
        try:
            yield programs
        finally:
            programs.kill_all()
            if logs is not None:
                logs.mkdir(parents=True, exist_ok=True)
                for log in programs.directory.glob("*.log"):
                    shutil.copy(log, logs)


@dataclass(slots=True)
class Observation(Generic[T]):
    """The rounds of one run.

    Attributes:
        commits: the global models, starting with the initial one.
        counters: by round, the counters at the time when its model was first seen. It has only the last warm-up
            round and the measured ones.
        failure: the reason why the run is incomplete; empty if it is complete.
    """

    commits: Sequence[Commit] = ()
    counters: dict[int, T] = field(default_factory=dict)
    failure: str = ""

    @property
    def updates(self) -> list[int]:
        """The number of updates in each round, including the warm-up."""
        return [commit.updates for commit in self.commits[1:]]

    @property
    def span(self) -> tuple[T, T, int]:
        """The counters before and after the measured rounds, and the number of these rounds."""
        first, last = min(self.counters), max(self.counters)
        return self.counters[first], self.counters[last], last - first

    @property
    def round_s(self) -> float:
        """The mean time of the measured rounds."""
        first, last = min(self.counters), max(self.counters)
        return (self.commits[last].committed_at - self.commits[first].committed_at) / (last - first)


def observe_rounds(
    programs: Programs,
    commits: Callable[[], Sequence[Commit]],
    read_counters: Callable[[], T],
    *,
    warm_up: int,
    rounds: int,
    timeout_s: float,
) -> Observation[T]:
    """Wait for ``rounds`` rounds after the warm-up, or more if rounds are faster than the polling."""
    observation: Observation[T] = Observation()
    deadline = time.monotonic() + timeout_s
    while not observation.counters or observation.span[2] < rounds:
        time.sleep(max(POLL_INTERVAL_S, len(observation.commits) / 50))  # a long lineage costs the node time
        observation.commits = max(observation.commits, commits(), key=len)
        latest = len(observation.commits) - 1
        observation.failure = programs.failure()
        if observation.failure:
            break
        if latest >= warm_up and latest not in observation.counters:
            observation.counters[latest] = read_counters()
        elif time.monotonic() > deadline:
            observation.failure = f"only {max(latest, 0)} of {warm_up + rounds} rounds within {timeout_s:.0f} s"
            break
    return observation
