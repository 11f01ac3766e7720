"""The survival demo: five hospitals run one analysis despite a leader kill, and it is compared with pooled rows."""

import math
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

import numpy as np
from rich.box import SIMPLE_HEAD
from rich.table import Table

from appliance.analysis.result import ResultTable
from appliance.analysis.result_view import ResultView
from appliance.common.errors import OperatorError
from appliance.local.cluster import LocalCluster, NodeProcess, find_free_base_port
from appliance.local.cluster_checks import agreed_leader, fetch_statuses, wait_until
from appliance.local.demo.survival import pooled
from appliance.local.demo.survival.patients import STAGES, THERAPIES, Columns, design_matrix, write_patients
from appliance.node.membership.cluster_init import ClusterPlan, create_cluster
from appliance.protocol.settings import Data, Privacy, Rounds, TaskSettings
from appliance.sdk.client import NodeApi
from appliance.sdk.views.studies import StudyView

YEARS = 5
KILL_AFTER_SUMS = 3
SUM_INTERVAL_S = 0.5
"""Slows the sums, so that the analysis can't end before its leader is killed."""
TASK = TaskSettings(
    kind="analysis",
    name="statistics",
    options={
        "numbers": ["age", "months"],
        "categories": {"stage": list(STAGES), "therapy": list(THERAPIES), "death": [0, 1]},
        "analyses": [
            {"method": "cox", "time": "months", "event": "death", "terms": ["age", "stage", "therapy"]},
            {"method": "survival", "time": "months", "event": "death", "by": "therapy", "step": 1, "until": 12 * YEARS},
        ],
    },
)
_Z_95 = 1.959963984540054
_CURVE_MARKS = "o#"
_PERCENT_PER_LINE = 5

_Report = Callable[[str], None]


def analyze_federated(directory: Path, hospitals: Sequence[Columns], report: _Report) -> ResultView:
    """Run one node per hospital until all have the result, killing the leader once. Raises OperatorError."""
    files = [directory / "invented-patients" / f"node{number}.csv" for number in range(len(hospitals))]
    files[0].parent.mkdir(parents=True, exist_ok=True)
    for patients, file in zip(hospitals, files, strict=True):
        write_patients(patients, file)
    plan = ClusterPlan(
        nodes=len(files),
        base_port=find_free_base_port(len(files)),
        name="hospitals",
        data=Data("table", files[0]),
        each=tuple(Data("table", file.absolute()) for file in files),
        task=TASK,
        rounds=Rounds(interval_s=SUM_INTERVAL_S),
        privacy=Privacy("sum"),
    )
    started_at = time.monotonic()

    def log(text: str) -> None:
        report(f"{time.monotonic() - started_at:5.1f} s  {text}")

    log(f"starting {len(files)} nodes, which then read their tables")
    with LocalCluster.running(create_cluster(directory / "cluster", plan)) as cluster:
        sums, is_killed = 0, False
        while not (study := _wait_for_progress(cluster.nodes, sums)).has_result:
            for sums in range(sums + 1, study.sums + 1):  # noqa: B020 - continues from the last reported sum
                log(f"sum {sums} is committed")
            if sums >= KILL_AFTER_SUMS and not is_killed:
                _kill_leader(cluster, log)
                is_killed = True
        for node in cluster.nodes:
            _wait_for_progress([node], math.inf)
        results = [NodeApi(node.config.state).result(study.name) for node in cluster.nodes]
    if not is_killed:
        raise OperatorError("the analysis ended before its leader could be killed; run the demo again")
    if len({result.digest for result in results}) > 1:
        raise OperatorError("the hospitals have different results")
    log(f"all {len(results)} hospitals have the same result, after {study.sums} sums")
    return results[0]


def _wait_for_progress(nodes: Sequence[NodeProcess], sums: float) -> StudyView:
    """Wait until one of these nodes has more sums, or the result. Raises OperatorError if the analysis fails."""

    def find() -> StudyView | None:
        studies = (study for status in fetch_statuses(nodes) for study in status.studies)
        return next((study for study in studies if study.sums > sums or study.state == "finished"), None)

    study = wait_until(find, "the next sum", interval_s=0.1)
    if study.has_failed or (study.state == "finished" and not study.has_result):
        raise OperatorError(f"the analysis {study.text}")
    return study


def _kill_leader(cluster: LocalCluster, log: _Report) -> None:
    leader = wait_until(lambda: agreed_leader(cluster), "a leader")
    leader.kill()
    log(f"kill -9 {leader.name}, the leader")
    successor = wait_until(
        lambda: next((status.node for status in fetch_statuses(cluster.nodes) if status.role == "leader"), None),
        "a new leader",
    )
    log(f"{successor} leads, and waits: a sum without {leader.name} would expose its data")
    leader.start()
    wait_until(leader.status, f"{leader.name} to restart")
    log(f"{leader.name} is back")


def cox_comparison(cox: ResultTable, hospitals: Sequence[Columns]) -> Table:
    """Return the federated hazard ratios beside those of the pooled rows, and of the smallest hospital."""
    strata = [(design_matrix(each), each["months"], each["death"]) for each in hospitals]
    federated = np.array([cox.columns["estimate"], cox.columns["std_error"]], float)
    reference = np.array(pooled.stratified_cox(strata))
    alone = np.array(pooled.stratified_cox([min(strata, key=lambda stratum: len(stratum[0]))]))
    table = _table("Hazard ratios of death (95 % interval), stratified by hospital", "term")
    for heading in ("federated", "pooled rows", "smallest alone"):
        table.add_column(heading, justify="right")
    for index, term in enumerate(cox.columns["term"]):
        table.add_row(str(term), *(_format_ratio(*fit[:, index]) for fit in (federated, reference, alone)))
    table.caption = f"Largest relative difference from the pooled rows: {np.abs(federated / reference - 1).max():.0e}"
    return table


def _format_ratio(estimate: float, std_error: float) -> str:
    ratio, lower, upper = np.exp(estimate + np.array([0, -_Z_95, _Z_95]) * std_error)
    return f"{ratio:.3f} ({lower:.2f}-{upper:.2f})"


def survival_comparison(curves: ResultTable, hospitals: Sequence[Columns]) -> Table:
    """Return the federated survival at the end of each year, beside that of the pooled rows."""
    months, death, therapy = (
        np.concatenate([each[key] for each in hospitals]) for key in ("months", "death", "therapy")
    )
    table = _table("Survival in %: federated (pooled rows)", "therapy")
    for year in range(1, YEARS + 1):
        table.add_column(f"year {year}", justify="right")
    for name in THERAPIES:
        rows = months[therapy == name], death[therapy == name]
        ends = range(12, 12 * YEARS + 1, 12)
        pairs = ((_survival_at(curves, name, end), pooled.kaplan_meier(*rows, end)) for end in ends)
        table.add_row(name, *(f"{100 * ours:.1f} ({100 * theirs:.1f})" for ours, theirs in pairs))
    return table


def draw_curves(curves: ResultTable) -> Iterator[str]:
    """Yield the lines of a text plot with one column for each month."""
    percents = [[100 * _survival_at(curves, name, month) for month in range(12 * YEARS + 1)] for name in THERAPIES]
    heights = np.rint(np.array(percents) / _PERCENT_PER_LINE).astype(int)
    legend = ", ".join(f"{mark} {name}" for mark, name in zip(_CURVE_MARKS, THERAPIES, strict=True))
    yield f"Kaplan-Meier curves by therapy: {legend}"
    for height in range(heights.max(), heights.min() - 1, -1):
        marks = (
            _CURVE_MARKS[1] if new == height else _CURVE_MARKS[0] if old == height else " " for old, new in heights.T
        )
        yield f"{height * _PERCENT_PER_LINE:4} % |{''.join(marks)}".rstrip()
    yield " " * 8 + "+-----------" * YEARS + "+"
    yield " " * 8 + "".join(f"{year:<12}" for year in range(YEARS)) + f"{YEARS} years"
    yield f"log-rank test: p = {curves.details['log_rank_p']:.1g}"


def _survival_at(curves: ResultTable, group: str, month: int) -> float:
    columns: dict[str, list[Any]] = curves.columns
    rows = zip(columns["group"], columns["time"], columns["survival"], strict=True)
    return float(
        min((survival for name, at, survival in rows if name == f"therapy={group}" and at <= month), default=1.0)
    )


def _table(title: str, first_heading: str) -> Table:
    return Table(
        first_heading, box=SIMPLE_HEAD, title=title, title_justify="left", caption_justify="left", collapse_padding=True
    )
