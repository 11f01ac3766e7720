"""The survival demo: five hospitals run one analysis despite a leader kill, and it is compared with pooled rows."""

import math
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

import numpy as np
from rich.box import SIMPLE_HEAD
from rich.table import Table

from appliance.analysis.result import ResultTable
from appliance.analysis.result_view import ResultView
from appliance.common.errors import OperatorError
from appliance.common.ids import NodeName
from appliance.demo.cluster import LocalCluster, NodeProcess, find_free_base_port
from appliance.demo.cluster_checks import agreed_leader, fetch_statuses, wait_until
from appliance.demo.survival import pooled
from appliance.demo.survival.patients import STAGES, THERAPIES, Columns, design_matrix, write_patients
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
            {
                "method": "survival",
                "time": "months",
                "event": "death",
                "by": "therapy",
                "step": 1,
                "until": 12 * YEARS,
                "times": [12 * year for year in range(1, YEARS + 1)],
            },
        ],
    },
)
_Z_95 = 1.959963984540054
_CURVE_MARKS = "o#"
_PERCENT_PER_LINE = 5

_Report = Callable[[str], None]


def analyze_federated(directory: Path, hospitals: Sequence[Columns], report: _Report) -> ResultView:
    """Run one node per hospital until all have the result, killing the leader once. Raises OperatorError."""
    plan = _prepare_hospitals(directory, hospitals)
    started_at = time.monotonic()

    def log(text: str) -> None:
        elapsed_s = time.monotonic() - started_at
        report(f"{elapsed_s:5.1f} s  {text}")

    log(f"starting {len(hospitals)} nodes, which then read their tables")
    with LocalCluster.running(create_cluster(directory / "cluster", plan)) as cluster:
        reported_sums = 0
        has_killed_leader = False
        study = _wait_for_progress(cluster.nodes, reported_sums)
        while not study.has_result:
            while reported_sums < study.sums:
                reported_sums += 1
                log(f"sum {reported_sums} is committed")
            if reported_sums >= KILL_AFTER_SUMS and not has_killed_leader:
                _kill_leader(cluster, log)
                has_killed_leader = True
            study = _wait_for_progress(cluster.nodes, reported_sums)

        for node in cluster.nodes:
            _wait_for_progress([node], sums=math.inf)  # only the result ends this wait
        results = [NodeApi(node.config.state).result(study.name) for node in cluster.nodes]

    if not has_killed_leader:
        raise OperatorError("the analysis ended before its leader could be killed", remedy="run the demo again")
    if len({result.digest for result in results}) > 1:
        raise OperatorError("the hospitals have different results")
    log(f"all {len(results)} hospitals have the same result, after {study.sums} sums")
    return results[0]


def _prepare_hospitals(directory: Path, hospitals: Sequence[Columns]) -> ClusterPlan:
    """Write each hospital's table, and return the plan of a cluster that analyzes the tables."""
    files = [directory / "invented-patients" / f"node{number}.csv" for number in range(len(hospitals))]
    files[0].parent.mkdir(parents=True, exist_ok=True)
    for patients, file in zip(hospitals, files, strict=True):
        write_patients(patients, file)

    datasets = tuple(Data(source="table", path=file.absolute()) for file in files)
    return ClusterPlan(
        nodes=len(files),
        base_port=find_free_base_port(len(files)),
        name="hospitals",
        data=Data(source="table", path=files[0]),
        data_per_node=datasets,
        task=TASK,
        rounds=Rounds(interval_s=SUM_INTERVAL_S),
        privacy=Privacy(exchange="sum"),
    )


def _wait_for_progress(nodes: Sequence[NodeProcess], sums: float) -> StudyView:
    """Wait until a node has more than ``sums`` sums, or the result. Raises OperatorError if the analysis fails."""

    def find_progress() -> StudyView | None:
        for status in fetch_statuses(nodes):
            for study in status.studies:
                if study.sums > sums or study.state == "finished":
                    return study
        return None

    study = wait_until(find_progress, "the next sum", interval_s=0.1)
    ended_without_result = study.state == "finished" and not study.has_result
    if study.has_failed or ended_without_result:
        raise OperatorError(f"the analysis {study.text}")
    return study


def _kill_leader(cluster: LocalCluster, log: _Report) -> None:
    leader = wait_until(lambda: agreed_leader(cluster), "a leader")
    leader.kill()
    log(f"kill -9 {leader.name}, the leader")

    successor = wait_until(lambda: _find_leader(cluster), "a new leader")
    log(f"{successor} leads, and waits: a sum without {leader.name} would expose its data")

    leader.start()
    wait_until(leader.status, f"{leader.name} to restart")
    log(f"{leader.name} is back")


def _find_leader(cluster: LocalCluster) -> NodeName | None:
    for status in fetch_statuses(cluster.nodes):
        if status.role == "leader":
            return status.node
    return None


def cox_comparison(cox: ResultTable, hospitals: Sequence[Columns]) -> Table:
    """Return a table of the hazard ratios: federated, from the pooled rows, and from the smallest hospital alone."""
    strata = [_stratum(patients) for patients in hospitals]
    smallest_hospital = min(hospitals, key=lambda patients: len(patients["months"]))
    smallest_stratum = _stratum(smallest_hospital)

    # Each fit has a row of estimates and a row of standard errors.
    federated = np.array([cox.columns["estimate"], cox.columns["std_error"]], float)
    reference = np.array(pooled.stratified_cox(strata))
    local_only = np.array(pooled.stratified_cox([smallest_stratum]))
    fits = (federated, reference, local_only)

    table = _table("Hazard ratios of death (95 % interval), stratified by hospital", "term")
    for heading in ("federated", "pooled rows", "smallest alone"):
        table.add_column(heading, justify="right")
    for index, term in enumerate(cox.columns["term"]):
        cells = [_format_ratio(estimates[index], std_errors[index]) for estimates, std_errors in fits]
        table.add_row(str(term), *cells)

    largest_difference = np.abs(federated / reference - 1).max()
    table.caption = f"Largest relative difference from the pooled rows: {largest_difference:.0e}"
    return table


def _stratum(patients: Columns) -> pooled.Stratum:
    return design_matrix(patients), patients["months"], patients["death"]


def _format_ratio(estimate: float, std_error: float) -> str:
    margin = _Z_95 * std_error
    ratio = np.exp(estimate)
    lower = np.exp(estimate - margin)
    upper = np.exp(estimate + margin)
    return f"{ratio:.3f} ({lower:.2f}-{upper:.2f})"


def survival_comparison(curves: ResultTable, hospitals: Sequence[Columns]) -> Table:
    """Return a table of the survival at the end of each year: federated, and from the pooled rows."""
    months = np.concatenate([patients["months"] for patients in hospitals])
    death = np.concatenate([patients["death"] for patients in hospitals])
    therapy = np.concatenate([patients["therapy"] for patients in hospitals])

    table = _table("Survival in %: federated (pooled rows)", "therapy")
    for year in range(1, YEARS + 1):
        table.add_column(f"year {year}", justify="right")

    for name in THERAPIES:
        in_group = therapy == name
        cells = []
        for year in range(1, YEARS + 1):
            month = 12 * year
            federated_percent = 100 * _survival_at(curves, name, month)
            pooled_percent = 100 * pooled.kaplan_meier(months[in_group], death[in_group], until=month)
            cells.append(f"{federated_percent:.1f} ({pooled_percent:.1f})")
        table.add_row(name, *cells)
    return table


def draw_curves(curves: ResultTable) -> Iterator[str]:
    """Yield the lines of a text plot with one column for each month."""
    heights = np.array([_curve_heights(curves, name) for name in THERAPIES])
    legend = ", ".join(f"{mark} {name}" for mark, name in zip(_CURVE_MARKS, THERAPIES, strict=True))
    yield f"Kaplan-Meier curves by therapy: {legend}"

    for height in range(heights.max(), heights.min() - 1, -1):
        marks = np.full(heights.shape[1], " ")
        for mark, curve in zip(_CURVE_MARKS, heights, strict=True):
            marks[curve == height] = mark  # where the curves meet, the last curve is shown
        percent = height * _PERCENT_PER_LINE
        line = "".join(marks)
        yield f"{percent:4} % |{line}".rstrip()

    indent = " " * 8
    axis = "+-----------" * YEARS
    labels = "".join(f"{year:<12}" for year in range(YEARS))
    yield f"{indent}{axis}+"
    yield f"{indent}{labels}{YEARS} years"
    yield f"log-rank test: p = {curves.details['log_rank_p']:.1g}"


def _curve_heights(curves: ResultTable, group: str) -> list[int]:
    """Return a therapy's survival in each month, in lines of the plot."""
    percents = [100 * _survival_at(curves, group, month) for month in range(12 * YEARS + 1)]
    return [round(percent / _PERCENT_PER_LINE) for percent in percents]


def _survival_at(curves: ResultTable, group: str, month: int) -> float:
    """Return the fraction of a therapy's patients who survive beyond ``month``, interpolated between merged steps."""
    points = [row for row in curves.records() if row["group"] == f"therapy={group}" and row["survival"] is not None]
    months = [point["time"] for point in points]
    survival = [point["survival"] for point in points]
    return float(np.interp(month, months, survival))


def _table(title: str, first_heading: str) -> Table:
    return Table(
        first_heading, box=SIMPLE_HEAD, title=title, title_justify="left", caption_justify="left", collapse_padding=True
    )
