"""Failover experiment: time to a new leader and to the next global model after the leader is killed."""

import random
import time
from collections.abc import Sequence

from msgspec import Struct

from appliance.common.ids import NodeName
from appliance.demo import paper_results
from appliance.demo.cluster import LocalCluster, NodeProcess
from appliance.demo.cluster_checks import SafetyChecker, agreed_leader, fetch_statuses, wait_until
from appliance.demo.experiment.result import Cell, Histogram, HistogramSeries, ReportTable, Result
from appliance.demo.experiment.runner import ExperimentRunner
from appliance.demo.experiment.statistics import DurationStats

MAX_KILL_DELAY_S = 3.0
"""Upper bound of the random delay before each leader is killed."""
LEADER_BIN_WIDTH_S = 0.1
MODEL_BIN_WIDTH_S = 0.25


class FailoverSample(Struct, frozen=True):
    """One failover: the killed leader, and the seconds until a new leader and until the next committed global model."""

    victim: NodeName
    leader_s: float
    model_s: float


def failover(runner: ExperimentRunner, kills: int, seed: int) -> Result:
    """Kill the leader ``kills`` times and measure each failover. Raises OperatorError."""
    rng = random.Random(seed)  # noqa: S311 - only used for the kill times
    safety = SafetyChecker()
    samples = []

    files = runner.new_cluster(runner.continuous_training_plan())
    with runner.running(files) as cluster:
        for number in range(kills):
            runner.reporter.step("kill -9 the leader", number, kills)
            victim = leader_to_kill(cluster, rng, safety)
            kill = kill_and_time(cluster, victim)
            runner.reporter.log(
                f"kill {number + 1} of {kills}: {kill.victim}, leader {kill.leader_s:.2f} s, model {kill.model_s:.2f} s"
            )
            victim.start()
            samples.append(kill)

        wait_until(lambda: agreed_leader(cluster, version=1), "all nodes to be up again")
        safety.check(cluster.nodes)
    return build_result(samples, safety.violations, data=runner.data.source, seed=seed)


def leader_to_kill(cluster: LocalCluster, rng: random.Random, safety: SafetyChecker) -> NodeProcess:
    """Wait until the cluster is healthy, sleep for a random time, and return the leader."""
    while True:
        leader = wait_until(lambda: agreed_leader(cluster, version=1), "all nodes up, with a leader and a model")
        time.sleep(rng.uniform(0.0, MAX_KILL_DELAY_S))
        safety.check(cluster.nodes)
        status = leader.status()
        if status is not None and status.role == "leader":
            return leader


def kill_and_time(cluster: LocalCluster, victim: NodeProcess) -> FailoverSample:
    """Kill the leader with SIGKILL and time the failover. The times include the polling interval (20 ms)."""
    survivors = [node for node in cluster.nodes if node is not victim]
    version = max(status.model.version for status in fetch_statuses(survivors) if status.model is not None)
    killed_at = time.monotonic()
    victim.kill()

    def has_new_leader() -> bool:
        return any(status.leader not in (None, victim.name) for status in fetch_statuses(survivors))

    def has_new_model() -> bool:
        return any(status.model is not None and status.model.version > version for status in fetch_statuses(survivors))

    wait_until(has_new_leader, "a new leader")
    election_s = time.monotonic() - killed_at
    wait_until(has_new_model, "the next committed model")
    model_s = time.monotonic() - killed_at
    return FailoverSample(victim=victim.name, leader_s=election_s, model_s=model_s)


# --- analysis (no I/O) ------------------------------------------------------------------------------------------------


def build_result(kills: Sequence[FailoverSample], violations: Sequence[str], *, data: str, seed: int) -> Result:
    """Summarize the failovers."""
    leader_s = [kill.leader_s for kill in kills]
    model_s = [kill.model_s for kill in kills]
    leaders = DurationStats.from_values(leader_s)
    models = DurationStats.from_values(model_s)

    if violations:
        safety_summary = "; ".join(violations)
    else:
        safety_summary = "no lineage forked and no term had two leaders"

    return Result(
        name="failover",
        title="Failover: killing the leader during training",
        method=[
            f"Five node processes train on {data} in back-to-back rounds, with default consensus settings. The leader "
            f"is killed with SIGKILL {len(kills)} times, at a random time 0 to {MAX_KILL_DELAY_S:g} s after all nodes "
            "are up and follow it. The surviving nodes are polled every 20 ms for the leader and the committed "
            "model. Then the killed node is restarted.",
            "The paper shut its leader down deliberately, once, and does not say which event ended its measurement.",
        ],
        findings=[
            f"A new leader after {leaders.median:.2f} s (median of {len(kills)} kills; 90 % within "
            f"{leaders.p90:.2f} s, worst {leaders.worst:.2f} s); paper: {paper_results.NEW_LEADER_S:.0f} s.",
            f"The next global model was committed {models.median:.2f} s after the kill (median; 90 % within "
            f"{models.p90:.2f} s, worst {models.worst:.2f} s).",
            f"Safety checks throughout the run: {safety_summary}.",
        ],
        reached=not violations and leaders.worst < paper_results.NEW_LEADER_S,
        settings={"data": data, "kills": len(kills), "seed": seed},
        rows=[_measurement(number, kill) for number, kill in enumerate(kills, start=1)],
        tables=[_table(leaders, models, num_kills=len(kills))],
        figures=[_histogram(leader_s, model_s)],
    )


def _measurement(number: int, kill: FailoverSample) -> dict[str, Cell]:
    return {
        "kill": number,
        "victim": kill.victim,
        "leader_s": round(kill.leader_s, 3),
        "model_s": round(kill.model_s, 3),
    }


def _table(leaders: DurationStats, models: DurationStats, num_kills: int) -> ReportTable:
    return ReportTable(
        title=f"Seconds after the kill, {num_kills} kills",
        headings=("until", "min", "median", "p90", "max", "paper"),
        rows=[
            _row("a new leader", leaders, paper_value=f"{paper_results.NEW_LEADER_S:.0f}"),
            _row("the next committed model", models, paper_value=""),
        ],
    )


def _row(label: str, seconds: DurationStats, paper_value: str) -> tuple[str, ...]:
    measured = seconds.least, seconds.median, seconds.p90, seconds.worst
    cells = [f"{value:.2f}" for value in measured]
    return (label, *cells, paper_value)


def _histogram(leader_s: Sequence[float], model_s: Sequence[float]) -> Histogram:
    return Histogram(
        name="failover",
        title=f"{len(leader_s)} leaders killed with -9 while five nodes train",
        x_label="seconds after the kill",
        y_label="kills",
        series=[
            HistogramSeries(label="until a new leader", values=leader_s, step=LEADER_BIN_WIDTH_S),
            HistogramSeries(label="until the next committed model", values=model_s, step=MODEL_BIN_WIDTH_S),
        ],
    )
