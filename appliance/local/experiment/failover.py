"""Failover experiment: time to a new leader and to the next global model after the leader is killed."""

import random
import time
from collections.abc import Sequence

from msgspec import Struct

from appliance.common.ids import NodeName
from appliance.local import paper_results
from appliance.local.cluster import LocalCluster, NodeProcess
from appliance.local.cluster_checks import Safety, leader_of_all, statuses, until
from appliance.local.experiment.result import Bins, Histogram, ReportTable, Result
from appliance.local.experiment.runner import ExperimentRunner
from appliance.local.experiment.statistics import Durations

SETTLES_WITHIN_S = 3.0
"""Upper bound of the random delay before each leader is killed."""
LEADER_STEP_S, MODEL_STEP_S = 0.1, 0.25


class Kill(Struct, frozen=True):
    """One failover: seconds from the kill to a new leader, and to the next committed global model."""

    victim: NodeName
    leader_s: float
    model_s: float


def failover(laboratory: ExperimentRunner, kills: int, seed: int) -> Result:
    """Kill the leader ``kills`` times and measure each failover. Raises OperatorError."""
    chance, safety = random.Random(seed), Safety()  # noqa: S311 - only used for the kill times
    seen = []
    with laboratory.running(laboratory.new_cluster(laboratory.flat_out())) as cluster:
        for number in range(kills):
            laboratory.reporter.step("kill -9 the leader", number, kills)
            victim = leader_to_kill(cluster, chance, safety)
            kill = kill_and_time(cluster, victim)
            laboratory.reporter.say(
                f"kill {number + 1} of {kills}: {kill.victim}, leader {kill.leader_s:.2f} s, model {kill.model_s:.2f} s"
            )
            victim.start()
            seen.append(kill)
        until(lambda: leader_of_all(cluster, version=1), "all nodes to be up again")
        safety.look(cluster.nodes)
    return result_of(seen, safety.problems, data=laboratory.data.source, seed=seed)


def leader_to_kill(cluster: LocalCluster, chance: random.Random, safety: Safety) -> NodeProcess:
    """Wait until the cluster is healthy, sleep for a random time, and return the leader."""
    while True:
        leader = until(lambda: leader_of_all(cluster, version=1), "all nodes up, with a leader and a model")
        time.sleep(chance.uniform(0.0, SETTLES_WITHIN_S))
        safety.look(cluster.nodes)
        status = leader.status()
        if status is not None and status.role == "leader":
            return leader


def kill_and_time(cluster: LocalCluster, victim: NodeProcess) -> Kill:
    """Kill the leader with SIGKILL and time the failover. The times include the polling interval (20 ms)."""
    survivors = [node for node in cluster.nodes if node is not victim]
    version = max(status.model.version for status in statuses(survivors) if status.model is not None)
    killed = time.monotonic()
    victim.kill()

    def led() -> bool:
        return any(status.leader not in (None, victim.name) for status in statuses(survivors))

    def committed() -> bool:
        return any(status.model is not None and status.model.version > version for status in statuses(survivors))

    until(led, "a new leader")
    election = time.monotonic() - killed
    until(committed, "the next committed model")
    return Kill(victim.name, election, time.monotonic() - killed)


# --- analysis (no I/O) ------------------------------------------------------------------------------------------------


def result_of(kills: Sequence[Kill], problems: Sequence[str], *, data: str, seed: int) -> Result:
    """Summarize the failovers."""
    leader_s, model_s = [kill.leader_s for kill in kills], [kill.model_s for kill in kills]
    leaders, models = Durations.of(leader_s), Durations.of(model_s)
    safe = "no lineage forked and no term had two leaders" if not problems else "; ".join(problems)
    return Result(
        name="failover",
        title="Failover: killing the leader during training",
        method=[
            f"Five node processes train on {data} in back-to-back rounds, with default consensus settings. The leader "
            f"is killed with SIGKILL {len(kills)} times, at a random time 0 to {SETTLES_WITHIN_S:g} s after all nodes "
            "are up and follow it. The surviving nodes are polled every 20 ms for the leader and the committed "
            "model. Then the killed node is restarted.",
            "The paper shut its leader down deliberately, once, and does not say which event ended its measurement.",
        ],
        findings=[
            f"A new leader after {leaders.median:.2f} s (median of {len(kills)} kills; 90 % within "
            f"{leaders.p90:.2f} s, worst {leaders.worst:.2f} s); paper: {paper_results.NEW_LEADER_S:.0f} s.",
            f"The next global model was committed {models.median:.2f} s after the kill (median; 90 % within "
            f"{models.p90:.2f} s, worst {models.worst:.2f} s).",
            f"Safety checks throughout the run: {safe}.",
        ],
        reached=not problems and leaders.worst < paper_results.NEW_LEADER_S,
        settings={"data": data, "kills": len(kills), "seed": seed},
        rows=[
            {
                "kill": number,
                "victim": kill.victim,
                "leader_s": round(kill.leader_s, 3),
                "model_s": round(kill.model_s, 3),
            }
            for number, kill in enumerate(kills, start=1)
        ],
        tables=[
            ReportTable(
                f"Seconds after the kill, {len(kills)} kills",
                ("until", "min", "median", "p90", "max", "paper"),
                [
                    _row("a new leader", leaders, f"{paper_results.NEW_LEADER_S:.0f}"),
                    _row("the next committed model", models, ""),
                ],
            )
        ],
        figures=[
            Histogram(
                name="failover",
                title=f"{len(kills)} leaders killed with -9 while five nodes train",
                x_label="seconds after the kill",
                y_label="kills",
                series=[
                    Bins("until a new leader", leader_s, LEADER_STEP_S),
                    Bins("until the next committed model", model_s, MODEL_STEP_S),
                ],
            )
        ],
    )


def _row(until_what: str, seconds: Durations, theirs: str) -> tuple[str, ...]:
    ours = seconds.least, seconds.median, seconds.p90, seconds.worst
    return (until_what, *(f"{value:.2f}" for value in ours), theirs)
