"""Table II of Behera et al.: each node's role at startup and during an election, a resignation and a re-election."""

import time
from collections.abc import Sequence
from itertools import pairwise

from msgspec import Struct

from appliance.common.ids import NodeName
from appliance.local.cluster import NodeProcess
from appliance.local.cluster_checks import agreed_leader, fetch_elections, wait_until
from appliance.local.experiment.result import ReportTable, Result
from appliance.local.experiment.runner import ExperimentRunner
from appliance.local.role_timeline import ROLE_LETTERS, Timeline, TimelineRow
from appliance.sdk.client import NodeApi

START, ELECTION, RESIGNATION, RE_ELECTION = "start", "election", "resignation", "re-election"
LEADER, CANDIDATE = ROLE_LETTERS["leader"], ROLE_LETTERS["candidate"]
STEP_COUNT = 3


class TableRow(Struct, frozen=True):
    """A row of the role timeline, with the ``name`` of its step in Table II of Behera et al., such as "election"."""

    name: str
    row: TimelineRow


def table_two(runner: ExperimentRunner) -> Result:
    """Start a cluster, ask its leader to resign, and record all nodes' roles. Raises OperatorError."""
    reporter = runner.reporter
    reporter.step("starting five nodes", 0, STEP_COUNT)
    files, started_at = runner.new_cluster(runner.continuous_training_plan()), time.time()
    with runner.running(files) as cluster:
        timeline = Timeline([node.name for node in cluster.nodes], started_at)
        first = wait_until(lambda: agreed_leader(cluster), "all nodes to agree on a leader")
        reporter.log(f"{first.name} is elected")
        reporter.step("waiting for a committed round", 1, STEP_COUNT)
        wait_until(lambda: agreed_leader(cluster, version=1), "a committed round")
        NodeApi(first.config.state).resign()
        reporter.log(f"{first.name} is asked to resign")
        reporter.step("electing a new leader", 2, STEP_COUNT)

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
    steps = [TableRow(START, rows[0])]
    elected = False  # True once there has been a leader and no candidate
    for before, after in pairwise(rows):
        changed = next((node for node in after.states if before.states[node] != after.states[node]), None)
        resigned = changed is not None and before.states[changed] == LEADER
        steps.append(TableRow(RESIGNATION if resigned else RE_ELECTION if elected else ELECTION, after))
        states = after.states.values()
        elected = elected or (LEADER in states and CANDIDATE not in states)
    return steps


def build_result(rows: Sequence[TimelineRow], *, data: str) -> Result:
    """Summarize the timeline of role changes."""
    steps = label_steps(rows)
    leaders = _leaders(rows)
    final_roles = list(rows[-1].states.values())
    reached = (
        len(leaders) == 2
        and leaders[0] != leaders[1]
        and final_roles.count(LEADER) == 1
        and CANDIDATE not in final_roles
    )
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
                "what": step.row.event,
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


def _leaders(rows: Sequence[TimelineRow]) -> list[NodeName]:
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
    resigned_at = next(step.row.after_s for step in steps if step.name in (RESIGNATION, RE_ELECTION))
    reelected_at = next(
        step.row.after_s for step in steps if step.name == RE_ELECTION and step.row.states[leaders[1]] == LEADER
    )
    return [
        f"All nodes start as followers; {leaders[0]} is elected; when it resigns, {leaders[1]} is elected, and all "
        "others follow it: the paper's sequence of follower, candidate and leader.",
        f"The re-election took {max(0.0, reelected_at - resigned_at):.2f} s.",
    ]
