"""The generated study of trees on real nodes, with their own trainers and the settings that ``init`` writes."""

import time
from collections.abc import Sequence
from pathlib import Path

from appliance.common.errors import OperatorError
from appliance.protocol.study import Study
from appliance.sdk.client import NodeApi
from appliance.study_setup.study_file import load_study
from bench.real_cluster import RealCluster
from bench.releases import Release
from bench.synthetic_cluster import temporary_programs
from bench.trees.runs import SITES, StudyRun, network, read_sent_bytes

STUDY = "trees"
END_POLL_INTERVAL_S = 0.25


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
    cluster.create("--accept=all", *(f"--data=table:{table}" for table in tables))
    cluster.start_nodes()
    cluster.run_command("study", "new", STUDY, f"--label={label}", f"--data={tables[0]}", "--model=trees", "--yes")
    cluster.wait(cluster.agreed_leader, "a leader", timeout_s)
    cluster.run_command("study", "start", f"{STUDY}.toml", f"--config={cluster.homes[0] / 'node.toml'}")


def _require_all_sites(updates: Sequence[int]) -> None:
    if set(updates) != {SITES}:
        raise OperatorError(f"a round lacks a site; the numbers of updates are {updates}")
