"""Table II of Behera et al.: each node's role at startup and during an election, a resignation and a re-election."""

import time
from collections.abc import Sequence
from itertools import pairwise

from msgspec import Struct

from appliance.common.ids import NodeName
from appliance.demo.cluster import NodeProcess
from appliance.demo.cluster_checks import agreed_leader, fetch_elections, wait_until
from appliance.demo.experiment.result import Cell, ReportTable, Result
from appliance.demo.experiment.runner import ExperimentRunner
from appliance.demo.role_timeline import ROLE_LETTERS, Timeline, TimelineRow
from appliance.sdk.client import NodeApi

START = "start"
ELECTION = "election"
RESIGNATION = "resignation"
RE_ELECTION = "re-election"
LEADER = ROLE_LETTERS["leader"]
CANDIDATE = ROLE_LETTERS["candidate"]
STEP_COUNT = 3


class TableRow(Struct, frozen=True):
    """A row of the role timeline, with the ``name`` of its step in Table II of Behera et al., such as "election"."""

    name: str
    row: TimelineRow


def table_two(runner: ExperimentRunner) -> Result:
    """Start a cluster, ask its leader to resign, and record all nodes' roles. Raises OperatorError."""
    reporter = runner.reporter
    reporter.step("starting five nodes", done=0, total=STEP_COUNT)
    files = runner.new_cluster(runner.continuous_training_plan())
    started_at = time.time()
    with runner.running(files) as cluster:
        timeline = Timeline([node.name for node in cluster.nodes], started_at)
        first = wait_until(lambda: agreed_leader(cluster), "all nodes to agree on a leader")
        reporter.log(f"{first.name} is elected")

        reporter.step("waiting for a committed round", done=1, total=STEP_COUNT)
        wait_until(lambda: agreed_leader(cluster, version=1), "a committed round")
        NodeApi(first.config.state).resign()
        reporter.log(f"{first.name} is asked to resign")
        reporter.step("electing a new leader", done=2, total=STEP_COUNT)

        def successor() -> NodeProcess | None:
            leader = agreed_leader(cluster)
            return leader if leader is not first else None

        second = wait_until(successor, "all nodes to agree on a new leader")
        reporter.log(f"{second.name} is elected")
        for node in cluster.nodes:
            timeline.add_elections(node.name, fetch_elections(node))
    return build_result(timeline.rows(), data=runner.data.source)


# --- analysis (no I/O) ------------------------------------------------------------------------------------------------


def label_steps(rows: Sequence[TimelineRow]) -> list[TableRow]:
    """Label each row with its step: start, election, resignation or re-election."""
    steps = [TableRow(name=START, row=rows[0])]
    has_had_leader = False
    for before, after in pairwise(rows):
        changed = [node for node in after.states if before.states[node] != after.states[node]]
        if changed and before.states[changed[0]] == LEADER:
            name = RESIGNATION
        elif has_had_leader:
            name = RE_ELECTION
        else:
            name = ELECTION
        steps.append(TableRow(name=name, row=after))

        roles = after.states.values()
        if LEADER in roles and CANDIDATE not in roles:
            has_had_leader = True
    return steps


def build_result(rows: Sequence[TimelineRow], *, data: str) -> Result:
    """Summarize the timeline of role changes."""
    steps = label_steps(rows)
    leaders = _leaders(rows)
    final_roles = list(rows[-1].states.values())
    has_changed_leader_once = len(leaders) == 2 and leaders[0] != leaders[1]
    has_settled = final_roles.count(LEADER) == 1 and CANDIDATE not in final_roles
    reached = has_changed_leader_once and has_settled

    nodes = list(rows[0].states)
    return Result(
        name="table2",
        title="Table II: follower, candidate, leader",
        method=[
            f"{len(nodes)} node processes start and train. When all follow one leader and a round is committed, the "
            "leader is asked to resign (p2pfl-node resign), as it does at the end of its period. Each node's roles "
            "come from its own /v1/elections.",
            "A node runs a pre-vote before it campaigns, so there is usually only one candidate. A resigning leader "
            "transfers leadership to another node, which campaigns immediately. The old leader learns of the new term "
            "a moment later, and until then still reports L for the previous term: no term has two leaders.",
        ],
        findings=_findings(steps, leaders, reached=reached),
        reached=reached,
        settings={"data": data, "nodes": len(nodes)},
        rows=[_measurement(step) for step in steps],
        tables=[_table(steps, nodes)],
        figures=[],
    )


def _measurement(step: TableRow) -> dict[str, Cell]:
    row = step.row
    return {"after_s": round(row.after_s, 3), "step": step.name, "what": row.event, "term": row.term, **row.states}


def _table(steps: Sequence[TableRow], nodes: Sequence[NodeName]) -> ReportTable:
    rows = []
    for step in steps:
        roles = step.row.states.values()
        rows.append((step.name, f"{step.row.after_s:.2f} s", str(step.row.term), *roles))

    headings = ("step", "after", "term", *nodes)
    return ReportTable(title="Table II: F follower, C candidate, L leader", headings=headings, rows=rows)


def _leaders(rows: Sequence[TimelineRow]) -> list[NodeName]:
    """Return the nodes that became leader, in order."""
    leaders = []
    for before, after in pairwise(rows):
        for node, role in after.states.items():
            if role == LEADER and before.states[node] != LEADER:
                leaders.append(node)
    return leaders


def _findings(steps: Sequence[TableRow], leaders: Sequence[NodeName], *, reached: bool) -> list[str]:
    if not reached:
        names = ", ".join(leaders) or "none"
        return [f"NOT as in the paper: leaders were {names}; see the table."]

    first, second = leaders
    resigned_at = next(step.row.after_s for step in steps if step.name in (RESIGNATION, RE_ELECTION))
    reelection_rows = [step.row for step in steps if step.name == RE_ELECTION]
    reelected_at = next(row.after_s for row in reelection_rows if row.states[second] == LEADER)
    reelection_s = max(0.0, reelected_at - resigned_at)
    return [
        f"All nodes start as followers; {first} is elected; when it resigns, {second} is elected, and all "
        "others follow it: the paper's sequence of follower, candidate and leader.",
        f"The re-election took {reelection_s:.2f} s.",
    ]
