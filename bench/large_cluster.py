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
from appliance.common.settings import Consensus, Envelopes, Rounds
from appliance.config.cluster_init import ClusterPlan, create_cluster
from appliance.local.cluster import LocalCluster, NodeProcess, free_base_port
from appliance.operator.views import Status
from appliance.rounds.aggregator_state import AggregatorPhase
from bench import isolation, networks

POLL_S = 0.1
ROUND_WITHIN_S = 600.0
BYTES_A_PARAMETER = 4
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
class Watched:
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
    leads_in: set[Round] = field(default_factory=set)
    silence_s: float = 0.0


@dataclass(frozen=True, slots=True)
class Measured:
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
    isolation.exit_when_terminated()
    try:
        if not isolation.is_inside():
            sys.exit(isolation.run_again("bench.large_cluster"))
        isolation.end_with_the_outside()
        found = [
            measure(millions, arguments.nodes, arguments.rounds, arguments.election_timeout)
            for millions in arguments.millions
        ]
    except OperatorError as error:
        sys.exit(str(error))
    for measured in found:
        megabytes = measured.millions * BYTES_A_PARAMETER
        print(f"{measured.millions} M parameters ({megabytes:,} MB), {arguments.nodes} nodes, term {measured.term}\n")
        print(f"{table(measured, megabytes)}\n")
    if arguments.out is not None:
        arguments.out.write_text(json.dumps([dataclasses.asdict(measured) for measured in found], indent=2) + "\n")


def measure(millions: int, nodes: int, rounds: int, election_timeout_s: float) -> Measured:
    """Run a cluster and measure its rounds. Raises OperatorError on timeout or if a node exits."""
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as folder, isolation.nothing_left():
        plan = ClusterPlan(
            nodes=nodes,
            base_port=free_base_port(nodes),
            consensus=Consensus(heartbeat_interval_s=election_timeout_s / 20, election_timeout_s=election_timeout_s),
            rounds=Rounds(interval_s=0.0, deadline_s=ROUND_WITHIN_S, quorum=nodes),
            task=networks.setting("wide", millions=millions),
            code=networks.FOLDER,
            # A member may have only one maximum-size message in flight, so leave room for two of its encrypted updates.
            envelopes=Envelopes(max_message_mib=16 + 2 * millions * BYTES_A_PARAMETER),
        )
        with LocalCluster.running(create_cluster(Path(folder) / "cluster", plan)) as cluster:
            watched, megabytes, trainer_mb = _watch(cluster, rounds)
            lineage = cluster.nodes[0].lineage()
    seen = range(2, rounds + 1)
    leaders = [(one, number) for one in watched for number in seen if number in one.leads_in]
    return Measured(
        millions=millions,
        round_s=statistics.median(model.duration_s for model in lineage if model.round in seen),
        phases={phase: _typical(one.seconds[number][phase] for one in watched for number in seen) for phase in PHASES},
        training_mb=max(one.training_mb[number] for one in watched for number in seen),
        leader_mb=max(one.after_mb[number] for one, number in leaders),
        beyond_mb=max(0.0, *(one.after_mb[number] - one.training_mb[number] for one, number in leaders)),
        others_mb=max(one.after_mb[number] for one in watched for number in seen if number not in one.leads_in),
        bytes_mb=megabytes,
        trainer_mb=trainer_mb,
        silence_s=max(one.silence_s for one in watched),
        term=lineage[-1].term,
    )


def _typical(seconds: Iterable[float]) -> float:
    """Return the median over the nodes that were in the phase."""
    return statistics.median([second for second in seconds if second > 0] or [0.0])


def _watch(cluster: LocalCluster, rounds: int) -> tuple[list[Watched], float, float]:
    """Monitor all nodes; return their measurements, the traffic per round in MB, and the trainer's peak MB."""
    ended = threading.Event()
    with ThreadPoolExecutor(len(cluster.nodes), "watch") as threads:
        try:
            following = [threads.submit(_follow, node, ended) for node in cluster.nodes]
            _until_committed(cluster, 1)
            sent = isolation.loopback_bytes()
            trainer_mb = _until_committed(cluster, rounds)
            sent = isolation.loopback_bytes() - sent
        finally:
            ended.set()
        return [future.result() for future in following], sent / 1e6 / (rounds - 1), trainer_mb


def _until_committed(cluster: LocalCluster, round_: Round) -> float:
    """Wait until a round is committed; return the trainer's peak memory during the wait, in MB."""
    end, seen, most = time.monotonic() + ROUND_WITHIN_S * (round_ + 1), None, 0.0
    assert cluster.trainer is not None
    while time.monotonic() < end:
        time.sleep(POLL_S)
        if gone := [node for node in cluster.nodes if not node.is_running]:
            raise OperatorError(f"{gone[0].name} exited:\n{gone[0].last_lines(10)}")
        with contextlib.suppress(OSError):  # a task process has exited
            most = max(most, isolation.memory_mb(cluster.trainer.pid))
        status = cluster.nodes[0].status()
        if status is None or status.model is None:
            continue
        if status.model.version != seen:
            seen = status.model.version
            print(f"version {seen} of {round_} (load {isolation.load():.1f})", file=sys.stderr, flush=True)
        if status.model.version >= round_:
            return most
    raise OperatorError(f"round {round_} was not committed:\n{cluster.nodes[0].last_lines(10)}")


def _follow(node: NodeProcess, ended: threading.Event) -> Watched:
    """Poll a node's status until ``stop`` is set; return its measurements."""
    watched = Watched(node.name)
    before, number, trains = time.monotonic(), 0, False
    while not ended.wait(POLL_S):
        asked = time.monotonic()
        status = node.status()
        now = time.monotonic()
        if number or status is not None:  # ignore the time before the node's first response
            watched.silence_s = max(watched.silence_s, now - asked)
        if status is None:
            continue
        phases = _phases(status)
        if status.round != number or ("training" in phases) != trains:
            _note_peak(watched, number, trains=trains, megabytes=_take_peak_mb(node))
            number, trains = status.round, "training" in phases
        for phase in phases:
            watched.seconds[number][phase] += now - before
        if status.role == "leader":
            watched.leads_in.add(number)
        before = now
    _note_peak(watched, number, trains=trains, megabytes=_take_peak_mb(node))
    return watched


def _note_peak(watched: Watched, number: Round, *, trains: bool, megabytes: float) -> None:
    peaks = watched.training_mb if trains else watched.after_mb
    peaks[number] = max(peaks[number], megabytes)


def _phases(status: Status) -> list[str]:
    """Return the node's current phases as keys of ``PHASES``. A leader with no aggregator wait is aggregating."""
    found = [
        phase for phase, (pattern, _) in PHASES.items() for wait in status.waiting if re.match(pattern, wait.reason)
    ]
    waits = any(wait.who == "aggregator" for wait in status.waiting)
    return found if status.role != "leader" or waits else [*found, "aggregating"]


def _take_peak_mb(node: NodeProcess) -> float:
    """Return a process's peak memory since the last call."""
    assert node.process is not None
    folder = Path(f"/proc/{node.process.pid}")
    with contextlib.suppress(OSError):  # the process has exited
        lines = (folder / "status").read_text().splitlines()
        (folder / "clear_refs").write_text("5")  # resets VmHWM to the current RSS (proc(5))
        return next(int(line.split()[1]) for line in lines if line.startswith("VmHWM")) * 1024 / 1e6
    return 0.0


def table(measured: Measured, model_mb: float) -> str:
    """Return a round's phases and its memory as a Markdown table."""
    rows: Sequence[tuple[str, str]] = [
        *((what, f"{measured.phases[phase]:.1f} s") for phase, (_, what) in PHASES.items()),
        ("round time", f"{measured.round_s:.1f} s"),
        ("traffic per round", f"{measured.bytes_mb:,.0f} MB"),
        ("maximum status latency", f"{measured.silence_s:.2f} s"),
        *(
            (f"peak memory: {what}", f"{megabytes:,.0f} MB, {megabytes / model_mb:.1f} x model size")
            for what, megabytes in (
                ("node, during training", measured.training_mb),
                ("follower, after training", measured.others_mb),
                ("leader, after training", measured.leader_mb),
                ("leader, increase over its training peak", measured.beyond_mb),
                ("trainer, shared by all nodes here", measured.trainer_mb),
            )
        ),
    ]
    return "\n".join(["| | |", "|---|---|", *(f"| {what} | {figure} |" for what, figure in rows)])


if __name__ == "__main__":
    main()
