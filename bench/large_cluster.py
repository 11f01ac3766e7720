"""Time per phase and memory per node for rounds with a large model on real nodes.

    python -m bench.large_cluster [--millions 10 100] [--nodes 5] [--rounds 3] [--election-timeout 0.5] [--out FILE]

Real node processes in isolated namespaces (``bench.isolation``) train a network of the given size (``bench.networks``)
on the embedded digits, in back-to-back rounds of one epoch. They use the sealed exchange with its default delivery:
over anonymous routes, within 2 s after all have finished training. All nodes share this machine's cores, so phases take
longer than on dedicated machines, and heartbeats may be late. Each node's status is polled ten times per second, and
its phase is derived from the wait reasons in it. Times are medians over all nodes and all rounds except the first.
Status latency is the maximum over all nodes and rounds.

Memory is the peak resident set size (VmHWM, reset whenever a node starts or stops training), reported for two periods:
while a node trains and saves its update, and the rest of the round, when it sends its update, forwards other updates
or, as the aggregator, collects and aggregates them. Memory-mapped files count, although the kernel could reclaim them.

Prints a Markdown table to stdout and progress to stderr, and writes JSON to FILE.
"""

import argparse
import contextlib
import dataclasses
import json
import re
import statistics
import sys
import tempfile
import threading
import time
from collections import defaultdict
from collections.abc import Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path

from appliance.common.errors import OperatorError
from appliance.common.ids import NodeName, Round
from appliance.federation.rounds.aggregator_state import AggregatorPhase
from appliance.local.cluster import LocalCluster, NodeProcess, find_free_base_port
from appliance.node.membership.cluster_init import ClusterPlan, create_cluster
from appliance.protocol.settings import Consensus, Envelopes, Rounds
from appliance.sdk.views.status import Status
from bench import isolation, networks

POLL_INTERVAL_S = 0.1
ROUND_TIMEOUT_S = 600.0
BYTES_PER_PARAMETER = 4
PHASES = {
    "training": (r"training\b", "each node trains and saves its update"),
    "waiting for the leader's receipt": (
        r"waiting for the leader's receipt",
        "each node encrypts and sends it, and awaits the receipt",
    ),
    "waiting for updates": (r"waiting for updates", "the aggregator collects updates, after all training has ended"),
    "aggregating": (re.escape(AggregatorPhase.AGGREGATING.value), "the aggregator aggregates and evaluates"),
    "waiting for a majority": (r"waiting for \d+ members to store", "the proposed model is replicated to a quorum"),
    "committing": (re.escape(AggregatorPhase.COMMITTING.value), "consensus commits it"),
}
"""For each phase's JSON key: a pattern for the start of its wait reason in the status, and its label in the table."""


@dataclass
class NodeStats:
    """The measurements of one node.

    Attributes:
        seconds: the time spent, by round and phase.
        training_mb, after_mb: the process's peak memory by round, until its update was saved and afterwards.
        leader_rounds: the rounds in which it was the leader.
        max_latency_s: the longest response time of a status request.
    """

    name: NodeName
    seconds: dict[Round, dict[str, float]] = field(default_factory=lambda: defaultdict(lambda: defaultdict(float)))
    training_mb: dict[Round, float] = field(default_factory=lambda: defaultdict(float))
    after_mb: dict[Round, float] = field(default_factory=lambda: defaultdict(float))
    leader_rounds: set[Round] = field(default_factory=set)
    max_latency_s: float = 0.0


@dataclass(frozen=True, slots=True)
class RunResult:
    """The results of a run. Memory values are peaks over all nodes and all rounds except the first.

    Attributes:
        beyond_mb: a leader's peak after training minus its peak during training, in the same round.
        others_mb: a follower's peak after training.
        bytes_mb: network traffic per round.
        trainer_mb: the peak of the trainer, including its task processes.
        silence_s: the longest response time of a status request.
    """

    millions: int
    round_s: float
    phases: dict[str, float]
    training_mb: float
    leader_mb: float
    beyond_mb: float
    others_mb: float
    bytes_mb: float
    trainer_mb: float
    silence_s: float
    term: int


def main() -> None:
    """Run the benchmark and print the results."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--millions", type=int, nargs="+", default=[100], help="parameters, in millions; one run each")
    parser.add_argument("--nodes", type=int, default=5)
    parser.add_argument("--rounds", type=int, default=3, help="at least 2")
    parser.add_argument("--election-timeout", type=float, default=0.5, help="seconds")
    parser.add_argument("--out", type=Path, help="JSON output file")
    arguments = parser.parse_args()
    isolation.exit_on_sigterm()
    try:
        if not isolation.is_isolated():
            sys.exit(isolation.run_isolated("bench.large_cluster"))
        isolation.exit_with_parent()
        results = [
            measure(millions, arguments.nodes, arguments.rounds, arguments.election_timeout)
            for millions in arguments.millions
        ]
    except OperatorError as error:
        sys.exit(str(error))
    for result in results:
        megabytes = result.millions * BYTES_PER_PARAMETER
        print(f"{result.millions} M parameters ({megabytes:,} MB), {arguments.nodes} nodes, term {result.term}\n")
        print(f"{format_table(result, megabytes)}\n")
    if arguments.out is not None:
        arguments.out.write_text(json.dumps([dataclasses.asdict(result) for result in results], indent=2) + "\n")


def measure(millions: int, nodes: int, rounds: int, election_timeout_s: float) -> RunResult:
    """Run a cluster and measure its rounds. Raises OperatorError on timeout or if a node exits."""
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as directory, isolation.kill_processes_on_exit():
        plan = ClusterPlan(
            nodes=nodes,
            base_port=find_free_base_port(nodes),
            consensus=Consensus(heartbeat_interval_s=election_timeout_s / 20, election_timeout_s=election_timeout_s),
            rounds=Rounds(interval_s=0.0, deadline_s=ROUND_TIMEOUT_S, quorum=nodes),
            task=networks.task_settings("wide", millions=millions),
            code=networks.CODE_DIR,
            # A member may have only one maximum-size message in flight, so leave room for two of its encrypted updates.
            envelopes=Envelopes(max_message_mib=16 + 2 * millions * BYTES_PER_PARAMETER),
        )
        with LocalCluster.running(create_cluster(Path(directory) / "cluster", plan)) as cluster:
            stats, megabytes, trainer_mb = _monitor_cluster(cluster, rounds)
            lineage = cluster.nodes[0].lineage()
    measured_rounds = range(2, rounds + 1)
    leaders = [
        (node_stats, round_number)
        for node_stats in stats
        for round_number in measured_rounds
        if round_number in node_stats.leader_rounds
    ]
    return RunResult(
        millions=millions,
        round_s=statistics.median(model.duration_s for model in lineage if model.round in measured_rounds),
        phases={
            phase: _median_nonzero(
                node_stats.seconds[round_number][phase] for node_stats in stats for round_number in measured_rounds
            )
            for phase in PHASES
        },
        training_mb=max(
            node_stats.training_mb[round_number] for node_stats in stats for round_number in measured_rounds
        ),
        leader_mb=max(node_stats.after_mb[round_number] for node_stats, round_number in leaders),
        beyond_mb=max(
            0.0,
            *(
                node_stats.after_mb[round_number] - node_stats.training_mb[round_number]
                for node_stats, round_number in leaders
            ),
        ),
        others_mb=max(
            node_stats.after_mb[round_number]
            for node_stats in stats
            for round_number in measured_rounds
            if round_number not in node_stats.leader_rounds
        ),
        bytes_mb=megabytes,
        trainer_mb=trainer_mb,
        silence_s=max(node_stats.max_latency_s for node_stats in stats),
        term=lineage[-1].term,
    )


def _median_nonzero(seconds: Iterable[float]) -> float:
    """Return the median over the nodes that were in the phase."""
    return statistics.median([second for second in seconds if second > 0] or [0.0])


def _monitor_cluster(cluster: LocalCluster, rounds: int) -> tuple[list[NodeStats], float, float]:
    """Monitor all nodes; return their measurements, the traffic per round in MB, and the trainer's peak MB."""
    stop = threading.Event()
    with ThreadPoolExecutor(len(cluster.nodes), "watch") as threads:
        try:
            futures = [threads.submit(_monitor_node, node, stop) for node in cluster.nodes]
            _wait_for_commit(cluster, 1)
            sent = isolation.loopback_bytes()
            trainer_mb = _wait_for_commit(cluster, rounds)
            sent = isolation.loopback_bytes() - sent
        finally:
            stop.set()
        return [future.result() for future in futures], sent / 1e6 / (rounds - 1), trainer_mb


def _wait_for_commit(cluster: LocalCluster, round_: Round) -> float:
    """Wait until a round is committed; return the trainer's peak memory during the wait, in MB."""
    deadline, latest, peak_mb = time.monotonic() + ROUND_TIMEOUT_S * (round_ + 1), None, 0.0
    assert cluster.trainer is not None
    while time.monotonic() < deadline:
        time.sleep(POLL_INTERVAL_S)
        if exited := [node for node in cluster.nodes if not node.is_running]:
            raise OperatorError(f"{exited[0].name} exited:\n{exited[0].tail_log(10)}")
        with contextlib.suppress(OSError):  # a task process has exited
            peak_mb = max(peak_mb, isolation.process_tree_pss_mb(cluster.trainer.pid))
        status = cluster.nodes[0].status()
        if status is None or status.model is None:
            continue
        if status.model.version != latest:
            latest = status.model.version
            print(f"version {latest} of {round_} (load {isolation.load_average():.1f})", file=sys.stderr, flush=True)
        if status.model.version >= round_:
            return peak_mb
    raise OperatorError(f"round {round_} was not committed:\n{cluster.nodes[0].tail_log(10)}")


def _monitor_node(node: NodeProcess, stop: threading.Event) -> NodeStats:
    """Poll a node's status until ``stop`` is set; return its measurements."""
    stats = NodeStats(node.name)
    last_poll, round_number, is_training = time.monotonic(), 0, False
    while not stop.wait(POLL_INTERVAL_S):
        requested_at = time.monotonic()
        status = node.status()
        now = time.monotonic()
        if round_number or status is not None:  # ignore the time before the node's first response
            stats.max_latency_s = max(stats.max_latency_s, now - requested_at)
        if status is None:
            continue
        phases = _phases(status)
        if status.round != round_number or ("training" in phases) != is_training:
            _record_peak(stats, round_number, is_training=is_training, megabytes=_read_and_reset_peak_mb(node))
            round_number, is_training = status.round, "training" in phases
        for phase in phases:
            stats.seconds[round_number][phase] += now - last_poll
        if status.role == "leader":
            stats.leader_rounds.add(round_number)
        last_poll = now
    _record_peak(stats, round_number, is_training=is_training, megabytes=_read_and_reset_peak_mb(node))
    return stats


def _record_peak(stats: NodeStats, round_number: Round, *, is_training: bool, megabytes: float) -> None:
    peaks = stats.training_mb if is_training else stats.after_mb
    peaks[round_number] = max(peaks[round_number], megabytes)


def _phases(status: Status) -> list[str]:
    """Return the node's current phases as keys of ``PHASES``. A leader with no aggregator wait is aggregating."""
    phases = [
        phase for phase, (pattern, _) in PHASES.items() for wait in status.waiting if re.match(pattern, wait.reason)
    ]
    aggregator_waits = any(wait.who == "aggregator" for wait in status.waiting)
    return phases if status.role != "leader" or aggregator_waits else [*phases, "aggregating"]


def _read_and_reset_peak_mb(node: NodeProcess) -> float:
    """Return a process's peak memory since the last call."""
    assert node.process is not None
    directory = Path(f"/proc/{node.process.pid}")
    with contextlib.suppress(OSError):  # the process has exited
        lines = (directory / "status").read_text().splitlines()
        (directory / "clear_refs").write_text("5")  # resets VmHWM to the current RSS (proc(5))
        return next(int(line.split()[1]) for line in lines if line.startswith("VmHWM")) * 1024 / 1e6
    return 0.0


def format_table(result: RunResult, model_mb: float) -> str:
    """Return a round's phases and its memory as a Markdown table."""
    rows: Sequence[tuple[str, str]] = [
        *((label, f"{result.phases[phase]:.1f} s") for phase, (_, label) in PHASES.items()),
        ("round time", f"{result.round_s:.1f} s"),
        ("traffic per round", f"{result.bytes_mb:,.0f} MB"),
        ("maximum status latency", f"{result.silence_s:.2f} s"),
        *(
            (f"peak memory: {label}", f"{megabytes:,.0f} MB, {megabytes / model_mb:.1f} x model size")
            for label, megabytes in (
                ("node, during training", result.training_mb),
                ("follower, after training", result.others_mb),
                ("leader, after training", result.leader_mb),
                ("leader, increase over its training peak", result.beyond_mb),
                ("trainer, shared by all nodes here", result.trainer_mb),
            )
        ),
    ]
    return "\n".join(["| | |", "|---|---|", *(f"| {label} | {value} |" for label, value in rows)])


if __name__ == "__main__":
    main()
