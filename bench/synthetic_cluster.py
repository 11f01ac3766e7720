"""Real nodes whose sites train nothing, so that a round costs only the exchange."""

import contextlib
import os
import shutil
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Generic, TypeVar

import msgspec

from bench.peers.programs import MODELS_FILE, Programs
from bench.real_cluster import POLL_INTERVAL_S, Commit, RealCluster

T = TypeVar("T")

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


class SyntheticCluster(RealCluster):
    """The nodes and sites of one run."""

    def start(
        self,
        megabytes: float,
        exchange: str,
        configure: Callable[[str], str] = str,
        rounds: str = "",
        compression: str = "float32",
        strategy: str = "mean",
        site_options: Sequence[str] = (),
    ) -> None:
        """Create the cluster and start it. ``configure`` edits each ``node.toml``; ``rounds`` has more study keys."""
        study = STUDY.format(exchange=exchange, rounds=rounds) + (SHARED_METRICS if exchange == "sum" else "")
        study += "" if compression == "float32" else f'\n[delivery]\ncompression = "{compression}"\n'
        study += "" if strategy == "mean" else f'\n[aggregation]\nstrategy = "{strategy}"\n'
        self.create()
        # Another release must find the site's code, but not this checkout's packages next to it.
        code = self._programs.directory / "code"
        code.mkdir()
        (code / "bench").symlink_to(Path(__file__).parent)
        for index, home in enumerate(self.homes):
            config = home / "node.toml"
            config.write_text(configure(config.read_text()))
            (home / "study.toml").write_text(study)
            self._programs.start(
                f"site{index}",
                *(self._release.python, "-P", "-m", "bench.synthetic_site", str(megabytes), *site_options),
                PYTHONPATH=os.pathsep.join(filter(None, (self._release.python_path, str(code)))),
                P2PFL_SITE=str(home / "state/site/site.sock"),
            )
        self.start_nodes("--no-trainer")

    @property
    def site_pids(self) -> list[int]:
        """The process IDs of the sites' programs."""
        return [self._programs.pid(f"site{index}") for index in range(len(self.homes))]


def reported_commits(programs: Programs) -> list[Commit]:
    """Return the models that another framework's server has reported, starting with the initial one."""
    with contextlib.suppress(FileNotFoundError):
        lines = (programs.directory / MODELS_FILE).read_text().splitlines(keepends=True)
        return [msgspec.json.decode(line, type=Commit) for line in lines if line.endswith("\n")]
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
