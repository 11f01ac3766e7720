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
from appliance.common.problems import Problem
from appliance.common.problems import cluster as table
from appliance.common.problems import faults as fault_table
from appliance.common.problems.studies import CODE_FAILED, DIFFERING_BUFFER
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
    studies_without,
    summarize_health,
)
from appliance.node.status.formatting import (
    as_sentence,
    build_quality_view,
    describe_activity,
    describe_round_progress,
    describe_trend,
    explain_idle,
    explain_proposals,
    format_duration,
    format_steps,
    running_studies,
)
from appliance.node.status.host_diagnostics import cluster_name_mismatches, host_problems
from appliance.node.status.problem_views import for_host, report
from appliance.node.status.study_diagnostics import approval_problems, study_problems
from appliance.sdk.views.problems import ProblemView
from appliance.sdk.views.status import Status
from appliance.sdk.views.studies import StudyView

EXPIRY_KINDS = frozenset({"certificate", "authority", fault_table.SHARED_CRL_EXPIRES.kind})
"""Problem kinds that concern an upcoming expiry, and therefore have no duration."""

STARTUP_GRACE_S = 60.0
"""Time allowed after startup for the nodes to connect to each other."""

_ABSENCE_FAULT_AREAS = frozenset({"training", "state", "trainer", "task"})
"""A fault in one of these areas is reported instead of this site's absence."""


def diagnose(status: Status, faults: Sequence[Fault] = ()) -> Status:
    """Return the status with its derived fields filled in, such as ``verdict``, ``nodes`` and ``problems``."""
    problems = _mark_code_failures(list(_find_problems(status, faults)), status.node)
    problems.sort(key=lambda problem: (problem.is_duplicate, not problem.stops))
    distinct = [problem for problem in problems if not problem.is_duplicate]

    underway = describe_activity(status)
    if status.loading:
        underway += " This site is loading its data."

    round_progress = describe_round_progress(status)
    if own_progress := _describe_own_progress(status):
        underway += f" {own_progress}"
        if round_progress:
            round_progress += f" {own_progress}"

    has_several_studies = len(running_studies(status.studies)) > 1
    for study in status.studies:
        if wait := study.extended_wait:
            prefix = f" {study.name}:" if has_several_studies else ""
            sentences = f"{prefix} {wait.text} {wait.advice}".rstrip()
            underway += sentences
            if round_progress:
                round_progress += sentences

    return replace(
        status,
        nodes=build_node_views(status),
        must_be_zero=count_problems(status, distinct),
        underway=underway,
        round_progress=round_progress,
        verdict=summarize_health(status, distinct),
        trend=describe_trend(status),
        quality=build_quality_view(status),
        spare=count_quorum(status).spare,
        problems=problems,
        outlook=list(describe_resilience(status)),
    )


def _describe_own_progress(status: Status) -> str:
    """Return a sentence on this site's program, or an empty string. One that is stalled has no estimate."""
    if status.stalled_s is not None:
        place = "" if status.steps is None else f", since step {status.steps.done:,}"
        return f"This site's program has not advanced for {format_duration(status.stalled_s)}{place}."

    steps = format_steps(status)
    if not steps:
        return ""
    own = status.nodes.get(status.node)
    unfinished = [study for study in status.studies if study.state != "finished"]
    if own is not None and own.training and len(unfinished) > 1:
        return f"This site is at {steps}, in {own.training}."
    return f"This site is at {steps}."


def with_proposals(status: Status, proposals: Sequence[StudyView]) -> Status:
    """Return a diagnosed status with this node's proposals. An idle node then says that it waits for them."""
    listed = replace(status, studies=[*status.studies, *proposals])
    has_nothing_to_run = all(study.state == "finished" for study in status.studies)
    idle_texts = explain_idle(status)
    proposal_texts = explain_proposals(proposals, has_studies=bool(status.studies))
    if not has_nothing_to_run or idle_texts is None or proposal_texts is None or "upgrade" in status.fault_areas:
        return listed

    idle_headline, _ = idle_texts
    headline, explanation = proposal_texts
    verdict = headline if status.verdict == idle_headline else status.verdict  # a problem takes precedence
    return replace(listed, verdict=verdict, underway=explanation)


class FirstSeenTracker:
    """Tracks when each problem was first seen. Problems are identified by their ``key``."""

    def __init__(self) -> None:
        self._first_seen: dict[tuple[str, NodeName | None, StudyName | None], Monotonic] = {}

    def add_durations(self, status: Status, now: Monotonic) -> Status:
        """Return the status with the duration of each problem filled in."""
        keys = [problem.key for problem in status.problems]
        self._first_seen = {key: self._first_seen.get(key, now) for key in keys}

        problems = []
        for problem in status.problems:
            if problem.since_s is None and problem.kind not in EXPIRY_KINDS:
                since_s = now - self._first_seen[problem.key]
                problems.append(replace(problem, since_s=since_s))
            else:
                problems.append(problem)

        missing_s = {problem.node: problem.since_s for problem in problems if problem.kind.startswith("site-")}
        node_views = {node: replace(view, since_s=missing_s.get(node)) for node, view in status.nodes.items()}
        return replace(status, problems=problems, nodes=node_views)


def _find_problems(status: Status, faults: Sequence[Fault]) -> Iterator[ProblemView]:
    for problem in _consensus_problems(status):
        yield replace(problem, is_duplicate="disk" in status.fault_areas)
    yield from _path_problems(status)
    yield from _fault_problems(status, faults)
    yield from _relay_problems(status)
    # Without a quorum or before the upgrade, no site participates, which is already reported above.
    if has_quorum(status) and "upgrade" not in status.fault_areas:
        yield from study_problems(status)
        yield from _site_problems(status)
        yield from approval_problems(status)
    yield from host_problems(status)


def _mark_code_failures(problems: list[ProblemView], local_node: NodeName) -> list[ProblemView]:
    """Mark the duplicates of a failure of a study's code. It explains an absence, and this site's fault says more."""
    absences = {problem.node: problem for problem in problems if problem.kind == table.ABSENCES["task"].kind}
    kinds = (CODE_FAILED.kind, DIFFERING_BUFFER.kind)
    failed_sites = {problem.node for problem in problems if problem.kind in kinds}
    fault_kind = fault_table.ERRORS["training"].kind
    studies_with_fault = {problem.study for problem in problems if problem.kind == fault_kind}

    marked = []
    for problem in problems:
        absence = absences.get(problem.node)
        if problem is absence and problem.node in failed_sites:
            marked.append(replace(problem, is_duplicate=True))
        elif problem.kind not in kinds:
            marked.append(problem)
        elif problem.node != local_node:
            marked.append(replace(problem, stops=absence is not None and absence.stops))
        else:
            has_fault = not studies_with_fault.isdisjoint({problem.study, None})
            marked.append(replace(problem, is_duplicate=has_fault))
    return marked


def _consensus_problems(status: Status) -> Iterator[ProblemView]:
    """Yield the reason why this node has no leader, unless an election has only just begun."""
    if status.leader is not None:
        return
    if "members" in status.fault_areas:
        return  # a membership fault is reported separately, and explains the missing leader

    count = count_quorum(status)
    # The messages count the other voters, without this node.
    report_stop = partial(
        report,
        stops=True,
        since_s=status.leader_since_s,
        local=status.node,
        reached=count.up - 1,
        others=count.members - 1,
    )
    if not status.is_member:
        yield report_stop(table.NO_MEMBER)
        return
    if count.spare >= 0:
        if status.leader_since_s > ELECTION_GRACE_S:
            yield report_stop(table.NO_LEADER)
        return

    failures = find_path_failures(status)
    silent_voters = down_peers(status).intersection(status.voters)
    with_other_cause = cluster_name_mismatches(status) | failures.keys()
    down = sorted(silent_voters - with_other_cause)
    if not down:
        problem = table.NO_QUORUM_FAILED_PATHS if failures else table.NO_QUORUM_REJECTED
        yield report_stop(problem, needed=count.needed - 1)
        return

    lacking = min(-count.spare, len(down))
    yield report_stop(
        for_host(table.NO_QUORUM, status, down[0]),
        needed=count.needed - 1,
        nodes=format_any_of(down, lacking),
        they_are="it is" if lacking == 1 else "they are",
        them="it" if lacking == 1 else "them",
        reasons=_describe_failures(status, down),
    )


def _describe_failures(status: Status, peers: list[NodeName]) -> str:
    """Return a sentence for each reason why some of these peers have no route, or are silent on it."""
    by_reason: dict[str, list[NodeName]] = {}
    for peer in peers:
        route = status.network.routes.get(peer)
        if route is not None and route.failure:
            by_reason.setdefault(route.failure.text, []).append(peer)
        elif route is not None and route.kind != "none":
            by_reason.setdefault(_explain_silence(status), []).append(peer)
    return "".join(f" {format_names(names)}: {reason}." for reason, names in by_reason.items())


def _explain_silence(status: Status) -> str:
    if status.engine == "raftos":
        return "connected but silent; check the disk, the UDP port and that consensus.raftos_secret is equal"
    return "connected but silent, as when a disk hangs; check the status there"


def _path_problems(status: Status) -> Iterator[ProblemView]:
    """Yield the known causes of failed connections, also without a quorum: they may be why the quorum is lost."""
    for peer, (problem, reason) in find_path_failures(status).items():
        view = report(problem, node=peer, local=status.node, reason=reason)
        yield replace(view, todo=as_sentence(view.todo))


def _fault_problems(status: Status, faults: Sequence[Fault]) -> Iterator[ProblemView]:
    for fault in faults:
        if fault.problem.message:
            # A fault that names no machine for its remedy is one that this node has only observed.
            node = status.node if fault.problem.on else None
            problem = for_host(fault.problem, status, status.node)
            facts = {"node": node, **fault.facts}  # the fault's own facts may name another node
            yield report(problem, **facts)


def _relay_problems(status: Status) -> Iterator[ProblemView]:
    """Yield a problem for each peer that is reachable only through too few relays to tolerate their failure."""
    if status.uptime_s < STARTUP_GRACE_S:
        return

    max_byzantine = status.liars
    routes = status.network.routes
    relay_candidates = sum(1 for route in routes.values() if route.kind == "direct")
    for node, route in sorted(routes.items()):
        has_two_relays = len(route.relays) > 1
        is_tolerant = has_two_relays and relay_candidates > max_byzantine
        if route.relays and not is_tolerant:
            relays = format_names(route.relays)
            fail = "fail" if has_two_relays else "fails"
            yield report(table.FEW_RELAYS, node=node, local=status.node, relays=relays, fail=fail)


def _down_problem(status: Status, node: NodeName) -> Problem:
    route = status.network.routes.get(node)
    if route is None or route.kind == "none":
        return table.SITE_DOWN
    return table.SITE_SILENT_RAFTOS if status.engine == "raftos" else table.SITE_SILENT


def _site_problems(status: Status) -> Iterator[ProblemView]:
    """Yield a problem for each site with an unplanned absence that no other problem explains."""
    failures = find_path_failures(status)
    has_fault = bool(_ABSENCE_FAULT_AREAS.intersection(status.fault_areas))

    nodes = {*status.peers, *status.sites} - cluster_name_mismatches(status)
    for node in sorted(nodes):
        site = find_absence(status, node)
        if site is None:
            continue

        studies = studies_without(status, node)
        study_name = studies[0].name if studies else "NAME"
        is_blocking = any(node in blocking_sites(status, study) for study in studies)
        budget_blocks_study = site.absence == "privacy" and is_blocking  # the fault's advice is only to wait
        if node == status.node and has_fault and not budget_blocks_study:
            continue

        if budget_blocks_study:
            problem = table.BUDGET_BLOCKS_STUDY
        elif site.absence != "down":
            problem = table.ABSENCES.get(site.absence, table.SITE_MISSING)
        elif node in down_peers(status):
            problem = table.SITE_PATH_FAILS if node in failures else _down_problem(status, node)
        elif status.leader in (None, status.node):
            continue  # it has recovered, but no leader has announced that yet
        else:
            problem = table.SITE_CUT_OFF

        route = status.network.routes.get(node)
        view = report(
            for_host(problem, status, node),
            node=node,
            stops=is_blocking,
            reason=site.reason,
            local=status.node,
            leader=status.leader,
            active_study=study_name,
            cause="" if route is None else f"{status.node} cannot reach it: {route.text}. ",
        )
        has_hung_disk = node == status.node and "disk" in status.fault_areas
        yield replace(view, is_duplicate=has_hung_disk)
