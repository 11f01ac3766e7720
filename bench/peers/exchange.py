"""Compares the CPU time of a round with NVFlare's and Flower's. Three sites exchange a model, and train nothing.

    python -m bench.peers.exchange [--baseline COMMIT] [--mb 100] [--rounds 5] [--only KEY ...]

All run one after the other on the loopback interface of the benchmark's own namespaces. p2pfl-node uses secure
aggregation and TLS, NVFlare its FedAvg recipe and mutual TLS, and Flower ``start_server`` without TLS. The first run
installs NVFlare and Flower into virtual environments in ``.bench/``.

Prints JSON. The ratios compare each run with NVFlare, and its node or server with the baseline's.
"""

import argparse
import json
import statistics
import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path

from appliance.common.errors import OperatorError
from bench import isolation, usage
from bench.arguments import add_baseline_option, add_process_options, at_least, positive
from bench.peers import servers
from bench.peers.programs import Programs
from bench.real_cluster import Commit
from bench.releases import Release, select_releases
from bench.synthetic_cluster import SyntheticCluster, observe_rounds, reported_commits, temporary_programs

SITES = [f"site{index}" for index in range(3)]
PEERS = {"nvflare": (servers.NVFLARE, servers.start_nvflare), "flower": (servers.FLOWER, servers.start_flower)}
WARM_UP_ROUNDS = 2


@dataclass(frozen=True, slots=True)
class Deployment:
    """The programs of a run, by name.

    Attributes:
        machines: the programs that would share each machine.
        aggregators: the nodes, or the server.
    """

    machines: Sequence[Sequence[str]]
    aggregators: Sequence[str]
    commits: Callable[[], Sequence[Commit]]


@dataclass(frozen=True, slots=True)
class Cost:
    """The cost of a round, as a mean over the measured rounds. A program's figures include its child processes.

    Attributes:
        all_cpu_s, busiest_cpu_s: the CPU time of all machines, and of the busiest one.
        aggregator_cpu_s: the CPU time of the server, or the mean of the nodes.
        peak_mb: the peak resident set size of the server, or of the largest node.
    """

    round_s: float
    all_cpu_s: float
    busiest_cpu_s: float
    aggregator_cpu_s: float
    peak_mb: float


def deploy(key: str, programs: Programs, releases: Mapping[str, Release], megabytes: float) -> Deployment:
    """Start a release or a peer."""
    if key in releases:
        cluster = SyntheticCluster(programs, releases[key], len(SITES))
        cluster.start(megabytes, "sum")
        nodes = [home.name for home in cluster.homes]
        return Deployment(list(zip(nodes, SITES, strict=True)), nodes, cluster.commits)

    _, start = PEERS[key]
    start(programs, SITES, megabytes)
    machines = [[name] for name in (servers.SERVER, *SITES)]
    return Deployment(machines, [servers.SERVER], lambda: reported_commits(programs))


def measure(programs: Programs, deployment: Deployment, rounds: int, timeout_s: float) -> Cost:
    """Measure a running deployment. Raises OperatorError if it fails, or if a measured round lacks a site."""
    pids = {name: programs.pid(name) for machine in deployment.machines for name in machine}
    observed = observe_rounds(
        programs,
        deployment.commits,
        lambda: {name: usage.cpu_seconds(pid) for name, pid in pids.items()},
        warm_up=WARM_UP_ROUNDS,
        rounds=rounds,
        timeout_s=timeout_s,
    )
    if observed.failure:
        raise OperatorError(observed.failure)
    if min(observed.updates[WARM_UP_ROUNDS:]) < len(SITES):
        raise OperatorError(f"the rounds had {observed.updates} updates, but each needs {len(SITES)}: run it again")

    before, after, measured = observed.span
    cpu_s = {name: (after[name] - before[name]) / measured for name in pids}
    machines = [sum(cpu_s[name] for name in machine) for machine in deployment.machines]
    return Cost(
        round_s=observed.round_s,
        all_cpu_s=sum(machines),
        busiest_cpu_s=max(machines),
        aggregator_cpu_s=statistics.fmean(cpu_s[name] for name in deployment.aggregators),
        peak_mb=max(usage.peak_memory_mb(pids[name]) for name in deployment.aggregators),
    )


def ratios(key: str, costs: Mapping[str, Cost]) -> dict[str, float]:
    """Return a run's ratios of CPU time, except those whose reference was not measured."""
    cost = costs[key]
    found = {}
    if "nvflare" in costs:
        found["all_to_nvflare"] = cost.all_cpu_s / costs["nvflare"].all_cpu_s
        found["busiest_to_nvflare_server"] = cost.busiest_cpu_s / costs["nvflare"].aggregator_cpu_s
    if "baseline" in costs:
        found["node_to_baseline"] = cost.aggregator_cpu_s / costs["baseline"].aggregator_cpu_s
    return found


def has_sha_extensions(cpuinfo: str) -> bool:
    """Return whether ``/proc/cpuinfo`` names instructions for SHA-256: those of x86 or those of ARM."""
    return not {"sha_ni", "sha2"}.isdisjoint(cpuinfo.split())


def _parse_arguments() -> argparse.Namespace:
    raw = argparse.RawDescriptionHelpFormatter
    parser = argparse.ArgumentParser("python -m bench.peers.exchange", description=__doc__, formatter_class=raw)
    parser.add_argument("--mb", type=positive, default=100, help="the model's size in MB (default: %(default)s)")
    parser.add_argument("--rounds", type=at_least(1), default=5, help="measured rounds (default: %(default)s)")
    parser.add_argument("--only", nargs="*", choices=PEERS, default=list(PEERS), help="the peers (default: all)")
    add_baseline_option(parser)
    add_process_options(parser)
    return parser.parse_args()


def _run(options: argparse.Namespace) -> None:
    releases = select_releases(options.baseline)
    costs = {}
    for key in (*releases, *options.only):
        print(f"{key}: starting (load {isolation.load_average():.1f})", file=sys.stderr, flush=True)
        with temporary_programs(options.logs and options.logs / key) as programs:
            deployment = deploy(key, programs, releases, options.mb)
            costs[key] = measure(programs, deployment, options.rounds, options.timeout)

    output = {key: asdict(cost) for key, cost in costs.items()}
    for key in costs:
        output[key] |= ratios(key, costs)
    output["processor"] = {"sha_extensions": has_sha_extensions(Path("/proc/cpuinfo").read_text())}
    print(json.dumps(output, indent=2))


def main() -> None:
    """Run the command line."""
    options = _parse_arguments()
    try:
        if not isolation.is_isolated():
            for key in options.only:
                environment, _ = PEERS[key]
                environment.create()
        isolation.enter_namespaces("bench.peers.exchange")
        _run(options)
    except OperatorError as error:
        sys.exit(str(error))


if __name__ == "__main__":
    main()
