"""A site with a large table trains three rounds of trees with two small sites, restarts, and continues.

Three real nodes run with default timers, on tables from ``bench.mixed_table``. Prints JSON.
"""

import argparse
import contextlib
import json
import time
from pathlib import Path

from appliance.common.errors import OperatorError
from bench import isolation
from bench.arguments import at_least
from bench.mixed_table import LABEL, write_table
from bench.peers.programs import Programs
from bench.real_cluster import RealCluster
from bench.releases import Release
from bench.synthetic_cluster import temporary_programs

_SITES = 3
_SMALL_ROWS = 5000
_LAST_ROUND = 11
"""By this round, trees of every depth are growing, and the first ones are complete."""
_TIMEOUT_S = 3600
_POLL_INTERVAL_S = 1.0


def measure(rows: int) -> dict[str, float]:
    """Return the seconds for three rounds, and for two more after a restart, and the largest process's peak memory."""
    with temporary_programs(None) as programs:
        cluster = _create_cluster(programs, rows)
        config = f"--config={cluster.homes[0] / 'node.toml'}"

        started_at = time.monotonic()
        cluster.run_command("study", "start", "risk.toml", config)
        peak_gb = _await_round(cluster, 3)

        restarted_at = time.monotonic()
        programs.kill("node0")
        programs.start("node0", *Release().command, "run", config)
        peak_gb = max(peak_gb, _await_round(cluster, 5))
        restart_s = time.monotonic() - restarted_at

        peak_gb = max(peak_gb, _await_round(cluster, _LAST_ROUND))
        return {"start_s": restarted_at - started_at, "restart_s": restart_s, "peak_gb": peak_gb}


def _create_cluster(programs: Programs, rows: int) -> RealCluster:
    tables = [programs.directory / f"site{site}.csv" for site in range(_SITES)]
    for site, table in enumerate(tables):
        write_table(table, _SMALL_ROWS if site else rows, seed=site)

    cluster = RealCluster(programs, Release(), _SITES)
    cluster.create(*(f"--data=table:{table}" for table in tables))
    cluster.run_command("study", "new", "risk", f"--label={LABEL}", f"--data={tables[1]}", "--model=trees", "--yes")
    cluster.start_nodes()
    cluster.wait(cluster.agreed_leader, "a leader", _TIMEOUT_S)
    return cluster


def _await_round(cluster: RealCluster, number: int) -> float:
    """Wait for a training round, and return the highest peak memory among the processes of this PID namespace."""
    peaks_gb = []

    def is_committed() -> bool:
        for process in Path("/proc").glob("[0-9]*"):
            with contextlib.suppress(OSError, IndexError):  # it has exited
                peaks_gb.append(_peak_memory_gb(process))

        trained = [commit for commit in cluster.commits() if commit.study_round]
        if any(commit.updates != _SITES for commit in trained):
            raise OperatorError("a round lacks a site")
        return len(trained) >= number

    cluster.wait(is_committed, f"round {number}", _TIMEOUT_S, _POLL_INTERVAL_S)
    return max(peaks_gb)


def _peak_memory_gb(process: Path) -> float:
    _, _, rest = (process / "status").read_text().partition("VmHWM:")
    return int(rest.split()[0]) * 1024 / 1e9


def main() -> None:
    parser = argparse.ArgumentParser("python -m bench.large_table", description=__doc__)
    parser.add_argument("--rows", type=at_least(10_000), default=10**6, help="the smaller table has a tenth of them")
    arguments = parser.parse_args()

    isolation.enter_namespaces("bench.large_table")
    report = {"small": measure(arguments.rows // 10), "large": measure(arguments.rows)}
    print(json.dumps(report, indent=2))


if __name__ == "__main__":
    main()
