"""Leader rotation experiment: a shortened version of the seven-day run of Behera et al., with one leader per day.

A period is the time after which a leader resigns. Here it lasts seconds instead of a day.
"""

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence

import msgspec
from msgspec import Struct

from appliance.common.ids import NodeName, Term
from appliance.demo import paper_results
from appliance.demo.cluster import LocalCluster
from appliance.demo.cluster_checks import agreed_leader, fetch_elections, most_complete_lineage, wait_until
from appliance.demo.experiment.result import Cell, GanttChart, ReportTable, Result, Span
from appliance.demo.experiment.runner import ExperimentRunner
from appliance.node.status.history import RoleChange
from appliance.protocol.settings import Consensus
from appliance.sdk.views.models import LineageEntry

PERIOD_S = 5.0
DIGITS_EPOCHS = 5
"""Epochs per round on the bundled digits dataset: few enough that several rounds fit in one period."""
POLL_INTERVAL_S = 0.5
TIMEOUT_FACTOR = 4
"""The timeout, as a multiple of the expected time."""
FULL_PERIOD_FRACTION = 0.9
"""A leader that lasts at least this fraction of a period, by its own clock, is assumed to have resigned on schedule."""
MAX_SHARE_FACTOR = 2
"""Fairness limit: no node may be leader more than this many times as often as the average."""


class Tenure(Struct, frozen=True):
    """One node's uninterrupted time as leader.

    Attributes:
        begin, end: Unix times on the node's own clock. ``end`` is None while it is still leader.
    """

    node: NodeName
    term: Term
    begin: float
    end: float | None

    @property
    def is_full_period(self) -> bool:
        """Whether the tenure lasted a full period, instead of being cut short by an unplanned election."""
        return self.duration_s >= FULL_PERIOD_FRACTION * PERIOD_S

    @property
    def duration_s(self) -> float:
        """The length of the tenure; 0 until it has ended."""
        return 0.0 if self.end is None else self.end - self.begin


def rotation(runner: ExperimentRunner, periods: int) -> Result:
    """Run five nodes for ``periods`` full leadership periods. Raises OperatorError."""
    training_plan = runner.continuous_training_plan(DIGITS_EPOCHS)
    plan = msgspec.structs.replace(training_plan, consensus=Consensus(period_s=PERIOD_S))
    reported = 0

    def completed_tenures() -> list[Tenure] | None:
        nonlocal reported
        tenures = extract_tenures(_fetch_own_changes(cluster))
        ended = [tenure for tenure in tenures if tenure.end is not None]
        completed = first_full_periods(ended, periods)
        for tenure in completed[reported:]:
            runner.reporter.log(f"{tenure.node} was leader for {tenure.duration_s:.1f} s")
        reported = len(completed)

        full_periods = sum(1 for tenure in completed if tenure.is_full_period)
        leader = tenures[-1].node if tenures else "none"
        runner.reporter.step(f"leader: {leader}", full_periods, periods)
        return completed if full_periods == periods else None

    with runner.running(runner.new_cluster(plan)) as cluster:
        wait_until(lambda: agreed_leader(cluster), "all nodes to agree on a leader")
        timeout_s = 60.0 + TIMEOUT_FACTOR * periods * PERIOD_S
        tenures = wait_until(completed_tenures, f"{periods} periods to complete", timeout_s, POLL_INTERVAL_S)
        names = [node.name for node in cluster.nodes]
        lineage = most_complete_lineage(node.lineage() for node in cluster.nodes)
    return build_result(tenures, names, lineage, data=runner.data.source)


def _fetch_own_changes(cluster: LocalCluster) -> list[RoleChange]:
    """Return the role changes that each node reports about itself."""
    changes = []
    for node in cluster.nodes:
        changes += [change for change in fetch_elections(node) if change.node == node.name]
    return changes


# --- analysis (no I/O) ------------------------------------------------------------------------------------------------


def extract_tenures(changes: Iterable[RoleChange]) -> list[Tenure]:
    """Return all tenures, oldest first, from each node's own role changes."""
    tenures: list[Tenure] = []
    open_tenures: dict[NodeName, RoleChange] = {}
    for change in sorted(changes, key=lambda change: change.at):
        if change.after == "leader":
            open_tenures[change.node] = change
        elif change.before == "leader" and change.node in open_tenures:
            start = open_tenures.pop(change.node)
            tenures.append(Tenure(node=change.node, term=start.term, begin=start.at, end=change.at))

    tenures += [Tenure(node=node, term=start.term, begin=start.at, end=None) for node, start in open_tenures.items()]
    return sorted(tenures, key=lambda tenure: tenure.begin)


def first_full_periods(tenures: Sequence[Tenure], periods: int) -> list[Tenure]:
    """Return the shortest prefix of tenures that has ``periods`` full periods, or all tenures if there are fewer."""
    indices = [index for index, tenure in enumerate(tenures) if tenure.is_full_period]
    if len(indices) < periods:
        return list(tenures)
    last = indices[periods - 1]
    return list(tenures[: last + 1])


def build_result(
    tenures: Sequence[Tenure], nodes: Sequence[NodeName], lineage: Sequence[LineageEntry], *, data: str
) -> Result:
    """Summarize the completed tenures."""
    models = Counter(model.term for model in lineage)
    num_models = sum(models[tenure.term] for tenure in tenures)
    full_periods = sum(1 for tenure in tenures if tenure.is_full_period)

    leaders = [tenure.node for tenure in tenures]
    counts = {node: leaders.count(node) for node in nodes}
    fair_share = len(tenures) / len(nodes)
    max_count = max(counts.values())
    is_fair = max_count <= MAX_SHARE_FACTOR * fair_share or max_count == 1

    limit = "once" if max_count == 1 else f"twice its fair share of {fair_share:.1f}"
    if is_fair:
        turns = _describe_turns(full_periods, interrupted=len(tenures) - full_periods)
        fairness = (
            f"{turns}; each node led {_format_range(counts)} times, none more than {limit}; "
            f"paper: {paper_results.PERIODS} resignations in seven days, in rotation."
        )
    else:
        fairness = f"NOT fair: a node led {max_count} of {len(tenures)} times, more than {limit}."

    return Result(
        name="rotation",
        title="Leader rotation: nodes take turns as aggregator",
        method=[
            f"Five node processes train on {data} in back-to-back rounds. A period lasts {PERIOD_S:g} s (paper: 24 h), "
            "after which the leader resigns and transfers leadership. Leadership times come from each node's own "
            "/v1/elections, and the leader that committed each model comes from the lineage.",
        ],
        findings=[fairness, f"{num_models} global models were committed during these periods."],
        reached=is_fair,
        settings={"data": data, "nodes": len(nodes), "periods": full_periods, "period_s": PERIOD_S},
        rows=_rows(tenures, models),
        tables=[_table(tenures, counts, models)],
        figures=[_chart(tenures, nodes, full_periods)],
    )


def _describe_turns(full_periods: int, interrupted: int) -> str:
    text = f"{full_periods} periods, {full_periods} resignations"
    if interrupted:
        noun = "turns" if interrupted > 1 else "turn"
        text += f", and {interrupted} {noun} cut short by an unplanned election"
    return text


def _chart(tenures: Sequence[Tenure], nodes: Sequence[NodeName], full_periods: int) -> GanttChart:
    return GanttChart(
        name="rotation",
        title=f"Leader over time: {full_periods} periods of {PERIOD_S:g} s",
        x_label="seconds",
        rows=list(nodes),
        spans=[_span(tenure, origin=tenures[0].begin) for tenure in tenures],
    )


def _format_range(counts: Mapping[NodeName, int]) -> str:
    min_count = min(counts.values())
    max_count = max(counts.values())
    if min_count == max_count:
        return str(min_count)
    if max_count == min_count + 1:
        return f"{min_count} or {max_count}"
    return f"{min_count} to {max_count}"


def _span(tenure: Tenure, origin: float) -> Span:
    """Return a tenure in seconds since ``origin``. A tenure that has not ended has no length."""
    end = tenure.begin if tenure.end is None else tenure.end
    return Span(row=tenure.node, begin=tenure.begin - origin, end=end - origin)


def _rows(tenures: Sequence[Tenure], models: Mapping[Term, int]) -> list[dict[str, Cell]]:
    rows = []
    for number, tenure in enumerate(tenures, start=1):
        span = _span(tenure, origin=tenures[0].begin)
        row: dict[str, Cell] = {
            "turn": number,
            "leader": tenure.node,
            "term": tenure.term,
            "begin_s": round(span.begin, 3),
            "end_s": round(span.end, 3),
            "is_whole": "yes" if tenure.is_full_period else "no",
            "models": models[tenure.term],
        }
        rows.append(row)
    return rows


def _table(tenures: Sequence[Tenure], counts: Mapping[NodeName, int], models: Mapping[Term, int]) -> ReportTable:
    total_s = sum(tenure.duration_s for tenure in tenures)

    def row(node: NodeName) -> tuple[str, ...]:
        node_tenures = [tenure for tenure in tenures if tenure.node == node]
        seconds = sum(tenure.duration_s for tenure in node_tenures)
        fraction = seconds / total_s
        numbers = ", ".join(str(number) for number, tenure in enumerate(tenures, start=1) if tenure.node == node)
        model_count = sum(models[tenure.term] for tenure in node_tenures)
        return (node, str(counts[node]), numbers, f"{seconds:.1f}", f"{fraction:.0%}", str(model_count))

    return ReportTable(
        title=f"{len(tenures)} turns",
        headings=("node", "turns", "turn numbers", "seconds", "share", "models"),
        rows=[row(node) for node in counts],
    )
