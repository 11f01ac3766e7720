"""The paper's Table II: each node's role at startup and during an election, a resignation and a re-election."""

import time
from collections.abc import Sequence
from itertools import pairwise

from msgspec import Struct

from appliance.common.ids import NodeName
from appliance.local.cluster import NodeProcess
from appliance.local.cluster_checks import elections, leader_of_all, until
from appliance.local.experiment.result import ReportTable, Result
from appliance.local.experiment.runner import ExperimentRunner
from appliance.local.timeline import LETTERS, Row, Timeline
from appliance.operator.client import NodeApi

START, ELECTION, RESIGNATION, RE_ELECTION = "start", "election", "resignation", "re-election"
LEADER, CANDIDATE = LETTERS["leader"], LETTERS["candidate"]
STEPS = 3


class TableRow(Struct, frozen=True):
    """An event, with the name of the step in the paper's table that it belongs to."""

    name: str
    row: Row


def table_two(laboratory: ExperimentRunner) -> Result:
    """Start a cluster, ask its leader to resign, and record all nodes' roles. Raises OperatorError."""
    reporter = laboratory.reporter
    reporter.step("starting five nodes", 0, STEPS)
    files, started_at = laboratory.new_cluster(laboratory.flat_out()), time.time()
    with laboratory.running(files) as cluster:
        timeline = Timeline([node.name for node in cluster.nodes], started_at)
        first = until(lambda: leader_of_all(cluster), "all nodes to agree on a leader")
        reporter.say(f"{first.name} is elected")
        reporter.step("waiting for a committed round", 1, STEPS)
        until(lambda: leader_of_all(cluster, version=1), "a committed round")
        NodeApi(first.config.state).resign()
        reporter.say(f"{first.name} is asked to resign")
        reporter.step("electing a new leader", 2, STEPS)

        def successor() -> NodeProcess | None:
            leader = leader_of_all(cluster)
            return leader if leader is not first else None

        second = until(successor, "all nodes to agree on a new leader")
        reporter.say(f"{second.name} is elected")
        for node in cluster.nodes:
            timeline.add_elections(node.name, elections(node))
    return result_of(timeline.rows(), data=laboratory.data.source)


# --- analysis (no I/O) ------------------------------------------------------------------------------------------------


def steps_of(rows: Sequence[Row]) -> list[TableRow]:
    """Label each row with its step in the paper's table."""
    steps = [TableRow(START, rows[0])]
    elected = False  # True once there has been a leader and no candidate
    for before, after in pairwise(rows):
        changed = next((node for node in after.states if before.states[node] != after.states[node]), None)
        resigned = changed is not None and before.states[changed] == LEADER
        steps.append(TableRow(RESIGNATION if resigned else RE_ELECTION if elected else ELECTION, after))
        states = after.states.values()
        elected = elected or (LEADER in states and CANDIDATE not in states)
    return steps


def result_of(rows: Sequence[Row], *, data: str) -> Result:
    """Summarize the timeline of role changes."""
    steps = steps_of(rows)
    leaders = _leaders(rows)
    last = list(rows[-1].states.values())
    reached = len(leaders) == 2 and leaders[0] != leaders[1] and last.count(LEADER) == 1 and CANDIDATE not in last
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
        rows=[
            {
                "after_s": round(step.row.after_s, 3),
                "step": step.name,
                "what": step.row.what,
                "term": step.row.term,
                **step.row.states,
            }
            for step in steps
        ],
        tables=[
            ReportTable(
                "Table II: F follower, C candidate, L leader",
                ("step", "after", "term", *nodes),
                [
                    (step.name, f"{step.row.after_s:.2f} s", str(step.row.term), *step.row.states.values())
                    for step in steps
                ],
            )
        ],
        figures=[],
    )


def _leaders(rows: Sequence[Row]) -> list[NodeName]:
    """Return the nodes that became leader, in order."""
    return [
        node
        for before, after in pairwise(rows)
        for node, state in after.states.items()
        if state == LEADER and before.states[node] != LEADER
    ]


def _findings(steps: Sequence[TableRow], leaders: Sequence[NodeName], *, reached: bool) -> list[str]:
    if not reached:
        return [f"NOT as in the paper: leaders were {', '.join(leaders) or 'none'}; see the table."]
    resigned = next(step.row.after_s for step in steps if step.name in (RESIGNATION, RE_ELECTION))
    again = next(
        step.row.after_s for step in steps if step.name == RE_ELECTION and step.row.states[leaders[1]] == LEADER
    )
    return [
        f"All nodes start as followers; {leaders[0]} is elected; when it resigns, {leaders[1]} is elected, and all "
        "others follow it: the paper's sequence of follower, candidate and leader.",
        f"The re-election took {max(0.0, again - resigned):.2f} s.",
    ]
