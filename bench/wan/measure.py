"""Measures one case. Each framework gets a new network, so that it inherits no TCP state."""

import sys
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any

from bench.links.all_reduce import measure_all_reduce_s
from bench.links.network import SiteNamespace, limited_network
from bench.links.throughput import measure_tcp_mbit
from bench.peers.programs import Programs
from bench.real_cluster import Commit
from bench.releases import Release
from bench.synthetic_cluster import Observation, SyntheticCluster, observe_rounds, temporary_programs
from bench.wan.cases import FAST_LINK, Case, FlowerVariant
from bench.wan.flower import FlowerDeployment

OURS = "p2pfl-node"
TCP_S = 2.0
IMPAIRED_TCP_S = 10.0
"""Under loss and delay, slow start takes longer and the rate varies more."""


@dataclass(frozen=True, slots=True)
class Schedule:
    """The length and the time limit of each run."""

    warm_up: int
    rounds: int
    timeout_s: float


@dataclass(frozen=True, slots=True)
class Result:
    """One framework's run. The measured values are None if it is incomplete.

    Attributes:
        updates: the number of updates in each round, including the warm-up.
        all_sites: whether the run is complete, and every round has an update from every site.
        elections: those after the first leader's; None for Flower.
        to_tcp: the ratio of the round time to that of plain TCP; only for the exact sum.
        models_sent: each site's traffic per round, including headers, in multiples of the model's size.
    """

    updates: list[int]
    all_sites: bool
    failure: str = ""
    elections: int | None = None
    round_s: float | None = None
    to_tcp: float | None = None
    models_sent: list[float] | None = None


def our_name(compression: str) -> str:
    return OURS if compression == "float32" else f"{OURS}-{compression}"


def summarize(case: Case, observed: Observation[list[int]]) -> Result:
    """Return the result of a run whose counters are the bytes that each site has sent."""
    if observed.failure:
        return Result(observed.updates, all_sites=False, failure=observed.failure)
    before, after, rounds = observed.span
    return Result(
        observed.updates,
        all_sites=set(observed.updates) == {len(case.links)},
        round_s=round(observed.round_s, 2),
        models_sent=[
            round((end - start) / rounds / case.mb / 1e6, 2) for start, end in zip(before, after, strict=True)
        ],
    )


def measure_case(case: Case, schedule: Schedule, logs: Path | None, baseline: Release | None = None) -> dict[str, Any]:
    """Return the case with its bounds, plain TCP's throughput and round time, and each framework's result."""
    with _network(case) as sites:
        tcp_mbit = _measure_tcp(case, sites)
    tcp_round_s = _measure_tcp_round(case, schedule)
    ours = {our_name(each): (Release(), each) for each in case.compressions}
    ours |= {} if baseline is None else {"baseline": (baseline, "float32")}
    runs = {}
    for name, (release, compression) in ours.items():
        result = _measure_ours(case, release, compression, schedule, logs and logs / name)
        if compression == "float32" and tcp_round_s and result.round_s:
            result = replace(result, to_tcp=round(result.round_s / tcp_round_s, 2))
        runs[name] = _report(name, result)
    for variant in case.flower:
        name = f"flower-{variant}"
        runs[name] = _report(name, _measure_flower(case, variant, schedule, logs and logs / name))
    default_congestion_control = Path("/proc/sys/net/ipv4/tcp_congestion_control").read_text().strip()
    return {
        "mb": case.mb,
        "mbit": [link.mbit for link in case.links],
        "outbound_only": [index for index, link in enumerate(case.links) if link.outbound_only],
        "exchange": case.exchange,
        "impairment": case.impairment and asdict(case.impairment),
        "congestion_control": case.congestion_control or default_congestion_control,
        "aggregator_bound_s": round(case.aggregator_bound_s, 2),
        "all_reduce_bound_s": round(case.all_reduce_bound_s, 2),
        "tcp_mbit": round(tcp_mbit, 2),
        "tcp_round_s": tcp_round_s and round(tcp_round_s, 2),
        "runs": runs,
    }


def _network(case: Case) -> AbstractContextManager[list[SiteNamespace]]:
    return limited_network(case.links, case.impairment, case.congestion_control)


def _measure_tcp(case: Case, sites: Sequence[SiteNamespace]) -> float:
    by_rate = sorted(sites, key=lambda site: case.links[site.index].mbit)
    receiver = next(site for site in reversed(by_rate) if not case.links[site.index].outbound_only)
    sender = next(site for site in by_rate if site is not receiver)
    return measure_tcp_mbit(sender, receiver, TCP_S if case.impairment is None else IMPAIRED_TCP_S)


def _measure_tcp_round(case: Case, schedule: Schedule) -> float | None:
    """Return the time of an all-reduce on plain TCP; None if the case's exchange is not an all-reduce of all sites."""
    if case.exchange != "sum" or any(link.outbound_only for link in case.links):
        return None
    with _network(case) as sites:
        return measure_all_reduce_s(sites, case.mb, **asdict(schedule))


def _measure_ours(case: Case, release: Release, compression: str, schedule: Schedule, logs: Path | None) -> Result:
    with _network(case) as sites, temporary_programs(logs) as programs:
        cluster = SyntheticCluster(programs, release, len(sites), sites)
        cluster.start(case.mb, case.exchange, compression=compression)
        result = summarize(case, _observe(programs, cluster.commits, sites, schedule))
        return replace(result, elections=cluster.count_elections())


def _measure_flower(case: Case, variant: FlowerVariant, schedule: Schedule, logs: Path | None) -> Result:
    links = [*case.links, FAST_LINK] if variant == "fast_server" else case.links
    with _network(replace(case, links=links)) as sites, temporary_programs(logs) as programs:
        deployment = FlowerDeployment(programs, case, variant, sites)
        deployment.start()
        return summarize(case, _observe(programs, deployment.commits, sites[: len(case.links)], schedule))


def _observe(
    programs: Programs, commits: Callable[[], Sequence[Commit]], sites: Sequence[SiteNamespace], schedule: Schedule
) -> Observation[list[int]]:
    return observe_rounds(programs, commits, lambda: [site.sent_bytes() for site in sites], **asdict(schedule))


def _report(name: str, result: Result) -> dict[str, Any]:
    print(f"  {name}: {result.failure or f'{result.round_s} s per round'}", file=sys.stderr, flush=True)
    return asdict(result)
