"""Diagnoses cluster problems and suggests remedies, for the web console, ``p2pfl-node status`` and the metrics.

Everything here is a pure function of a status, except ``FirstSeenTracker``, which takes the time from its caller. Each
message names the machine that it concerns. If this node cannot determine a cause, the message reports the symptom.
"""

from collections.abc import Iterator, Sequence
from functools import partial

from msgspec.structs import replace

from appliance.common.absence_reasons import format_any_of, format_names
from appliance.common.fault_registry import Fault
from appliance.common.ids import Monotonic, NodeName, StudyName
from appliance.common.problems import cluster as table
from appliance.common.problems import faults as fault_table
from appliance.node.status.cluster_health import (
    ELECTION_GRACE_S,
    blocking_sites,
    build_node_views,
    count_problems,
    count_quorum,
    describe_resilience,
    down_peers,
    find_absence,
    find_path_failures,
    has_quorum,
    summarize_health,
)
from appliance.node.status.formatting import (
    as_sentence,
    build_quality_view,
    describe_activity,
    describe_round_progress,
    describe_trend,
)
from appliance.node.status.host_diagnostics import cluster_name_mismatches, host_problems
from appliance.node.status.problem_views import for_host, report
from appliance.node.status.study_diagnostics import approval_problems, study_problems
from appliance.sdk.views.problems import ProblemView
from appliance.sdk.views.status import Status

EXPIRY_KINDS = frozenset({"certificate", "authority", fault_table.SHARED_CRL_EXPIRES.kind})
"""Problem kinds that concern an upcoming expiry, and therefore have no duration."""

STARTUP_GRACE_S = 60.0
"""Time allowed after startup for the nodes to connect to each other."""


def diagnose(status: Status, faults: Sequence[Fault] = ()) -> Status:
    """Return the status with its derived fields filled in, such as ``verdict``, ``nodes`` and ``problems``."""
    problems = sorted(_find_problems(status, faults), key=lambda problem: not problem.stops)
    return replace(
        status,
        nodes=build_node_views(status),
        must_be_zero=count_problems(status, problems),
        underway=describe_activity(status),
        round_progress=describe_round_progress(status),
        verdict=summarize_health(status, problems),
        trend=describe_trend(status),
        quality=build_quality_view(status),
        spare=count_quorum(status).spare,
        problems=problems,
        outlook=list(describe_resilience(status)),
    )


class FirstSeenTracker:
    """Tracks when each problem was first seen. Problems are identified by their ``key``."""

    def __init__(self) -> None:
        self._first_seen: dict[tuple[str, NodeName | None, StudyName | None], Monotonic] = {}

    def add_durations(self, status: Status, now: Monotonic) -> Status:
        """Return the status with the duration of each problem filled in."""
        self._first_seen = {key: self._first_seen.get(key, now) for key in (item.key for item in status.problems)}
        problems = [
            problem
            if problem.since_s is not None or problem.kind in EXPIRY_KINDS
            else replace(problem, since_s=now - self._first_seen[problem.key])
            for problem in status.problems
        ]
        missing = {problem.node: problem.since_s for problem in problems if problem.kind.startswith("site-")}
        node_views = {node: replace(view, since_s=missing.get(node)) for node, view in status.nodes.items()}
        return replace(status, problems=problems, nodes=node_views)


def _find_problems(status: Status, faults: Sequence[Fault]) -> Iterator[ProblemView]:
    yield from _consensus_problems(status)
    yield from _path_problems(status)
    yield from _fault_problems(status, faults)
    yield from _relay_problems(status)
    if has_quorum(status):  # without a quorum no site participates, which is already reported above
        yield from study_problems(status)
        yield from _site_problems(status)
        yield from approval_problems(status)
    yield from host_problems(status)


def _consensus_problems(status: Status) -> Iterator[ProblemView]:
    if status.leader is not None or "members" in status.fault_areas:
        return  # a membership fault is reported separately and explains the missing leader
    count, since = count_quorum(status), status.leader_since_s
    stop = partial(report, stops=True, since_s=since, local=status.node, reached=count.up - 1, others=count.members - 1)
    if not status.is_member:
        yield stop(table.NO_MEMBER)
    elif count.spare < 0:
        failures = find_path_failures(status)
        down = sorted(down_peers(status) & set(status.voters) - cluster_name_mismatches(status) - failures.keys())
        if not down:
            yield stop(table.NO_QUORUM_FAILED_PATHS if failures else table.NO_QUORUM_REJECTED, needed=count.needed - 1)
            return
        lacking = min(-count.spare, len(down))
        yield stop(
            for_host(table.NO_QUORUM, status, down[0]),
            needed=count.needed - 1,
            nodes=format_any_of(down, lacking),
            they_are="it is" if lacking == 1 else "they are",
            them="it" if lacking == 1 else "them",
            reasons=_describe_failures(status, down),
        )
    elif since > ELECTION_GRACE_S:
        yield stop(table.NO_LEADER)


def _describe_failures(status: Status, peers: list[NodeName]) -> str:
    """Return a sentence for each reason why some of these peers have no route."""
    by_reason: dict[str, list[NodeName]] = {}
    for peer in peers:
        if (route := status.network.routes.get(peer)) and route.failure:
            by_reason.setdefault(route.failure.text, []).append(peer)
    return "".join(f" {format_names(names)}: {reason}." for reason, names in by_reason.items())


def _path_problems(status: Status) -> Iterator[ProblemView]:
    """Yield the known causes of failed connections. They need no quorum, and may be why there is none."""
    for peer, (problem, reason) in find_path_failures(status).items():
        view = report(problem, node=peer, local=status.node, reason=reason)
        yield replace(view, todo=as_sentence(view.todo))


def _fault_problems(status: Status, faults: Sequence[Fault]) -> Iterator[ProblemView]:
    for fault in faults:
        if fault.problem.message:
            node = status.node if fault.problem.on else None  # otherwise this node has only observed it
            yield report(for_host(fault.problem, status, status.node), **{"node": node, **fault.facts})


def _relay_problems(status: Status) -> Iterator[ProblemView]:
    """Yield a problem for each peer that is reachable only through too few relays to tolerate their failure."""
    routes = status.network.routes
    relay_candidates = sum(route.kind == "direct" for route in routes.values())
    for node, route in sorted(routes.items()):
        has_two_relays = len(route.relays) > 1
        is_tolerant = has_two_relays and relay_candidates > status.liars
        if route.relays and not is_tolerant and status.uptime_s >= STARTUP_GRACE_S:
            relays, fail = format_names(route.relays), "fail" if has_two_relays else "fails"
            yield report(table.FEW_RELAYS, node=node, local=status.node, relays=relays, fail=fail)


def _site_problems(status: Status) -> Iterator[ProblemView]:
    blocking, failures = blocking_sites(status), find_path_failures(status)
    has_fault = not {"training", "state", "trainer", "task"}.isdisjoint(status.fault_areas)
    active_study = next((study.name for study in status.studies if study.state == "training"), "NAME")
    for node in sorted({*status.peers, *status.sites} - cluster_name_mismatches(status)):
        site = find_absence(status, node)
        if site is None or (node == status.node and has_fault):
            continue
        if site.absence != "down":
            problem = table.ABSENCES.get(site.absence, table.SITE_MISSING)
        elif node in down_peers(status):
            problem = table.SITE_PATH_FAILS if node in failures else table.SITE_DOWN
        elif status.leader in (None, status.node):
            continue  # it has recovered, but no leader has announced that yet
        else:
            problem = table.SITE_CUT_OFF
        route = status.network.routes.get(node)
        yield report(
            for_host(problem, status, node),
            node=node,
            stops=node in blocking,
            reason=site.reason,
            local=status.node,
            leader=status.leader,
            active_study=active_study,
            cause="" if route is None else f"{status.node} cannot reach it: {route.text}. ",
        )
