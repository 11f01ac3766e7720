"""Rounds of a large model on real nodes: seconds of each phase, and memory of each node.

    python -m bench.large_cluster [--millions 10 100] [--nodes 5] [--rounds 3] [--election-timeout 0.5] [--out FILE]

Real node processes in namespaces of their own (``bench.isolation``), with a network of so many parameters
(``bench.networks``) on the embedded digits, one epoch a round, back to back, delivered as is the default: along stems,
within 2 s of when all have finished. All nodes share the machine's cores: a phase takes longer than on machines of
their own, and a node may hear its leader too late. Each node's status is looked at ten times a second; a phase is what
it says that it does or waits for. Figures are medians over the rounds but the first, and over the nodes; silence is the
longest that a status took to come, the worst of all nodes and rounds.

Memory is what the kernel saw at most (VmHWM, set back when a node begins or ends its training), in two parts: while a
node trains and keeps its update, and all the other time, when it sends its update, hands on others' or, as the leader,
collects all of them and makes the next model. Files that are mapped count, though the system could take that back.

A Markdown table on standard output, JSON in FILE, progress on standard error.
"""

import argparse
import contextlib
import dataclasses
import json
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
from bench import isolation, networks

POLL_S = 0.1
ROUND_WITHIN_S = 600.0
BYTES_A_PARAMETER = 4
PHASES = {
    "training": "each node trains, and keeps its update on disk",
    "waiting for the leader's receipt": "seals it and sends it, until its receipt is there",
    "waiting for updates": "the leader collects, once nobody trains any more",
    "aggregating": "the leader aggregates and judges",
    "waiting for a majority": "the proposed model goes to all, until a majority has it on disk",
    "committing": "consensus commits it",
}


@dataclass
class Watched:
    """The measurements of one node.

    Attributes:
        seconds: by round and phase.
        training_mb, after_mb: the process's peak memory by round, until its update was kept, and after that.
        silence_s: the longest time until a status came.
    """

    name: NodeName
    seconds: dict[Round, dict[str, float]] = field(default_factory=lambda: defaultdict(lambda: defaultdict(float)))
    training_mb: dict[Round, float] = field(default_factory=lambda: defaultdict(float))
    after_mb: dict[Round, float] = field(default_factory=lambda: defaultdict(float))
    leads_in: set[Round] = field(default_factory=set)
    silence_s: float = 0.0


@dataclass(frozen=True, slots=True)
class Measured:
    """The results of the run. Memory is the peak over all nodes, and over all rounds except the first.

    Attributes:
        beyond_mb: a leader's peak after its training minus its peak during training, in the same round.
        trainer_mb: the peak of the trainer with all its tasks' processes.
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
    """Measure and print."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--millions", type=int, nargs="+", default=[100], help="of parameters; a run for each")
    parser.add_argument("--nodes", type=int, default=5)
    parser.add_argument("--rounds", type=int, default=3, help="at least 2")
    parser.add_argument("--election-timeout", type=float, default=0.5, help="seconds")
    parser.add_argument("--out", type=Path, help="where the JSON goes")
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
    """Run a cluster for the rounds. Raises OperatorError if they don't come in time."""
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as folder, isolation.nothing_left():
        plan = ClusterPlan(
            nodes=nodes,
            base_port=free_base_port(nodes),
            consensus=Consensus(heartbeat_interval_s=election_timeout_s / 20, election_timeout_s=election_timeout_s),
            rounds=Rounds(interval_s=0.0, deadline_s=ROUND_WITHIN_S, quorum=nodes),
            task=networks.setting("wide", millions=millions),
            code=networks.FOLDER,
            # A member may have only one message of the largest size on its way, so this leaves room for two of its
            # envelopes.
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
    """Watch all nodes for the rounds; return their measurements, MB on the wire a round, and the trainer's peak MB."""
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
    """Wait for a round; return the trainer's peak memory meanwhile, in MB."""
    end, seen, most = time.monotonic() + ROUND_WITHIN_S * (round_ + 1), None, 0.0
    assert cluster.trainer is not None
    while time.monotonic() < end:
        time.sleep(POLL_S)
        if gone := [node for node in cluster.nodes if not node.is_running]:
            raise OperatorError(f"{gone[0].name} ended:\n{gone[0].last_lines(10)}")
        with contextlib.suppress(OSError):  # a task's process has ended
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
    """Poll a node's status, and measure the node."""
    watched = Watched(node.name)
    before, number, trains = time.monotonic(), 0, False
    while not ended.wait(POLL_S):
        asked = time.monotonic()
        status = node.status()
        now = time.monotonic()
        if number or status is not None:  # the node has begun to answer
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
    """Return the node's phases, as in ``PHASES``. A leader whose aggregator doesn't wait is aggregating."""
    found = [phase for phase in PHASES for wait in status.waiting if wait.reason.startswith(phase)]
    waits = any(wait.who == "aggregator" for wait in status.waiting)
    return found if status.role != "leader" or waits else [*found, "aggregating"]


def _take_peak_mb(node: NodeProcess) -> float:
    """Return a process's peak memory since the last call."""
    assert node.process is not None
    folder = Path(f"/proc/{node.process.pid}")
    with contextlib.suppress(OSError):  # it has ended
        lines = (folder / "status").read_text().splitlines()
        (folder / "clear_refs").write_text("5")  # resets VmHWM to the present memory (proc(5))
        return next(int(line.split()[1]) for line in lines if line.startswith("VmHWM")) * 1024 / 1e6
    return 0.0


def table(measured: Measured, model_mb: float) -> str:
    """Return a round's phases and its memory as a Markdown table."""
    rows: Sequence[tuple[str, str]] = [
        *((what, f"{measured.phases[phase]:.1f} s") for phase, what in PHASES.items()),
        ("a round", f"{measured.round_s:.1f} s"),
        ("on the wire, a round", f"{measured.bytes_mb:,.0f} MB"),
        ("a status took at most", f"{measured.silence_s:.2f} s"),
        *(
            (f"{what}, the most", f"{megabytes:,.0f} MB, {megabytes / model_mb:.1f} models")
            for what, megabytes in (
                ("a node's peak while it trains", measured.training_mb),
                ("a follower's after that", measured.others_mb),
                ("the leader's after that", measured.leader_mb),
                ("the leader's after that, beyond its own while it trained", measured.beyond_mb),
                ("the trainer's, which is one for all nodes here", measured.trainer_mb),
            )
        ),
    ]
    return "\n".join(["| | |", "|---|---|", *(f"| {what} | {figure} |" for what, figure in rows)])


if __name__ == "__main__":
    main()
