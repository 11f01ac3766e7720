"""The generated study of trees on real nodes, with their own trainers and the settings that ``init`` writes."""

import time
from collections.abc import Sequence
from pathlib import Path

from appliance.common.errors import OperatorError
from appliance.protocol.study import Study
from appliance.sdk.client import NodeApi
from appliance.study_setup.study_file import load_study
from bench import invented_table
from bench.real_cluster import RealCluster
from bench.releases import Release
from bench.synthetic_cluster import observe_rounds, temporary_programs
from bench.trees.runs import SITES, StudyRun, network, read_sent_bytes

STUDY = "trees"
ROWS = 6000
WARM_UP = 10
"""From this round on, trees of every depth are growing, so the histograms have their full size."""
END_POLL_INTERVAL_S = 0.25


def measure_round(release: Release, rounds: int, timeout_s: float, logs: Path | None) -> dict[str, float]:
    """Return the mean time of a round, and the MB that the busiest site sends in one."""
    with network() as sites, temporary_programs(logs) as programs:
        tables = invented_table.write_sites(ROWS, SITES, programs.directory)
        cluster = RealCluster(programs, release, SITES, sites)
        _start_study(cluster, tables, invented_table.LABEL, timeout_s)
        observed = observe_rounds(
            programs,
            cluster.commits,
            lambda: read_sent_bytes(sites),
            warm_up=WARM_UP,
            rounds=rounds,
            timeout_s=timeout_s,
        )
    if observed.failure:
        raise OperatorError(observed.failure)
    _require_all_sites(observed.updates[WARM_UP:])

    before, after, measured_rounds = observed.span
    busiest_bytes = max(end - start for start, end in zip(before, after, strict=True))
    return {"round_s": round(observed.round_s, 2), "busiest_mb": round(busiest_bytes / measured_rounds / 1e6, 2)}


def run_study(tables: Sequence[Path], label: str, timeout_s: float, logs: Path | None) -> tuple[StudyRun, Study, bytes]:
    """Run the study to its end. Also return its definition and its best model."""
    with network() as sites, temporary_programs(logs) as programs:
        cluster = RealCluster(programs, Release(), SITES, sites)
        _start_study(cluster, tables, label, timeout_s)
        before = read_sent_bytes(sites)
        api = NodeApi(cluster.homes[0] / "state")
        cluster.wait(lambda: api.study(STUDY).view.state == "finished", "the end", timeout_s, END_POLL_INTERVAL_S)
        ended_at = time.time()
        after = read_sent_bytes(sites)

        lineage = api.lineage(STUDY)
        best = api.lineage_entry("best", STUDY)
        model = bytes(api.model(best))
        study = load_study(programs.directory / f"{STUDY}.toml")

    trained = [entry for entry in lineage if entry.study_round is not None]
    _require_all_sites([entry.updates for entry in trained])
    started_at = lineage[0].committed_at
    run = StudyRun(
        rounds=trained[-1].study_round,
        seconds=ended_at - started_at,
        best_s=best.committed_at - started_at,
        sent_bytes=[end - start for start, end in zip(before, after, strict=True)],
    )
    return run, study, model


def _start_study(cluster: RealCluster, tables: Sequence[Path], label: str, timeout_s: float) -> None:
    """Start the nodes, and the study that ``study new`` writes for the first table."""
    cluster.create(*(f"--data=table:{table}" for table in tables))
    cluster.start_nodes()
    cluster.run_command("study", "new", STUDY, f"--label={label}", f"--data={tables[0]}", "--model=trees", "--yes")
    cluster.wait(cluster.agreed_leader, "a leader", timeout_s)
    cluster.run_command("study", "start", f"{STUDY}.toml", f"--config={cluster.homes[0] / 'node.toml'}")


def _require_all_sites(updates: Sequence[int]) -> None:
    if set(updates) != {SITES}:
        raise OperatorError(f"a round lacks a site; the numbers of updates are {updates}")
