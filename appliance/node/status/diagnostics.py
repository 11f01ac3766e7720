"""Diagnoses cluster problems and suggests remedies, for the web console, ``p2pfl-node status`` and the metrics.

Everything here is a pure function of a status, except ``FirstSeenTracker``, which takes the time from its caller. Each
message names the machine that it concerns. If this node cannot determine a cause, the message reports the symptom.
"""

import re
from collections.abc import Iterator

from msgspec.structs import replace

from appliance.common.absence_reasons import ABSENCE_TEXTS, RESTORING_TEXT, Absence, format_any_of, format_names
from appliance.common.ids import Monotonic, NodeName, StudyName
from appliance.node.status.cluster_health import (
    ELECTION_GRACE_S,
    absence_reason,
    blocking_sites,
    build_node_views,
    count_problems,
    count_quorum,
    describe_resilience,
    down_peers,
    find_path_failures,
    has_quorum,
    summarize_health,
)
from appliance.node.status.formatting import (
    approval_problems,
    as_sentence,
    build_quality_view,
    describe_activity,
    describe_trend,
)
from appliance.node.status.host_diagnostics import cluster_name_mismatches, host_problems
from appliance.node.status.remedies import (
    ABSENCE_REMEDIES,
    DEFAULT_FAULT_REMEDY,
    FAULT_REMEDIES,
    PEER_CHECK_COMMAND,
    STATUS_COMMAND,
    UNKNOWN_ABSENCE_REMEDY,
    Remedy,
    remedy_command,
)
from appliance.node.status.study_diagnostics import study_problems
from appliance.sdk.views.problems import ProblemView
from appliance.sdk.views.status import Status

EXPIRY_KINDS = frozenset({"certificate", "authority", "fault-revocation list"})
"""Problem kinds that concern an upcoming expiry, and therefore have no duration."""

_ABSENCE_BY_TEXT: dict[str, Absence] = {text: absence for absence, text in ABSENCE_TEXTS.items()}
_AREAS_WITH_REMEDY = frozenset({"connection", "copy", "trainer"})
"""Fault areas whose message already ends with a remedy. Each item of ``Status.faults`` has the form "area: message"."""
STARTUP_GRACE_S = 60.0
"""Time allowed after startup for the nodes to connect to each other."""
_RELAY_PREFIX = "through "
_ROUTES = ("it dials us", "not reached yet", _RELAY_PREFIX)
_MEMBERSHIP_SUBJECTS = {
    "restore": "{node}: ",
    "membership": "{node}: ",
    "migration": "{node}: ",
    "address": "{node}: ",
    "trust anchor": "The trust anchor of {node}: ",
    "revocation list": "{node}: the revocation list ",
}
"""The words before the message of each fault area that concerns the membership. These messages include a remedy."""
_LOG_FAULT_PREFIX = "log of "
"""Prefix of fault areas that concern a consensus log. It is followed by the log's owner, which may be another node."""


def diagnose(status: Status) -> Status:
    """Return the status with its derived fields filled in, such as ``verdict``, ``nodes`` and ``problems``."""
    problems = sorted(_find_problems(status), key=lambda problem: not problem.stops)
    return replace(
        status,
        nodes=build_node_views(status),
        must_be_zero=count_problems(status, problems),
        underway=describe_activity(status),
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


def _find_problems(status: Status) -> Iterator[ProblemView]:
    yield from _consensus_problems(status)
    yield from _path_problems(status)
    yield from _local_problems(status)
    yield from _relay_problems(status)
    if has_quorum(status):  # without a quorum no site participates, which is already reported above
        yield from study_problems(status)
        yield from _site_problems(status)
        yield from approval_problems(status)
    yield from host_problems(status)


def _consensus_problems(status: Status) -> Iterator[ProblemView]:
    if status.leader is not None or any(fault.startswith("members: ") for fault in status.faults):
        return  # a membership fault is reported separately and explains the missing leader
    count, local_node, since = count_quorum(status), status.node, status.leader_since_s
    if not status.is_member:
        yield ProblemView(
            "no-member",
            f"{local_node} is not a member of the cluster.",
            "Add it if it should participate. HOST is the address at which the others reach it.",
            f"p2pfl-node member add {local_node} --host HOST",
            stops=True,
            since_s=since,
            on="any other node",
        )
    elif count.spare < 0:
        unreachable = sorted(down_peers(status) & set(status.voters) - cluster_name_mismatches(status))
        failures = find_path_failures(status)
        unreachable = [peer for peer in unreachable if peer not in failures]
        needed = min(-count.spare, len(unreachable))
        names = format_any_of(unreachable, needed) if unreachable else ""
        subject, pronoun = ("it is", "it") if needed == 1 else ("they are", "them")
        yield ProblemView(
            "no-majority",
            f"No quorum: {local_node} reaches {count.up - 1} of the {count.members - 1} other nodes, and needs "
            f"{count.needed - 1}.",
            f"Start {names}. If {subject} already running, fix the network between {pronoun} and {local_node}."
            + _describe_routes(status, unreachable)
            if unreachable
            else "See below for why it can't connect to the others."
            if failures
            else "See below for why the others reject it.",
            remedy_command(status, unreachable[0], ABSENCE_REMEDIES["down"]) if unreachable else "",
            stops=True,
            since_s=since,
            on=names,
        )
    elif since > ELECTION_GRACE_S:
        yield ProblemView(
            "no-leader",
            f"{local_node} reaches {count.up - 1} of the {count.members - 1} other nodes, but no leader is elected.",
            "They may be unable to reach each other, or have lost log entries. Check the status of each node.",
            STATUS_COMMAND,
            stops=True,
            since_s=since,
            on="each node",
        )


def _describe_routes(status: Status, peers: list[NodeName]) -> str:
    """Return a sentence for each reason why some of these peers have no route."""
    by_reason: dict[str, list[NodeName]] = {}
    for peer in peers:
        if (reason := status.network.ways.get(peer, "direct")) != "direct" and not reason.startswith(_ROUTES):
            by_reason.setdefault(reason, []).append(peer)
    return "".join(f" {format_names(names)}: {reason}." for reason, names in by_reason.items())


def _path_problems(status: Status) -> Iterator[ProblemView]:
    """Yield the known causes of failed connections. They need no quorum, and may be why there is none."""
    local_node = status.node
    for peer, (cause, reason) in find_path_failures(status).items():
        yield ProblemView(
            f"path-{cause.kind}",
            f"The connection from {local_node} to {peer} fails: {reason}.",
            as_sentence(cause.advice.format(peer=peer, node=local_node)),
            PEER_CHECK_COMMAND,
            peer,
            on=local_node,
        )


def _local_problems(status: Status) -> Iterator[ProblemView]:
    for fault in status.faults:
        area, _, text = fault.partition(": ")
        if area.endswith("s certificate"):
            continue  # ``host_problems`` reports it in more detail
        yield (
            _log_problem(status, area, text)
            if area.startswith(_LOG_FAULT_PREFIX)
            else _fault_problem(status, area, text)
        )


def _relay_problems(status: Status) -> Iterator[ProblemView]:
    """Yield a problem for each peer that is reachable only through too few relays to tolerate their failure."""
    local_node, routes = status.node, status.network.ways
    relay_candidates = sum(route == "direct" for route in routes.values())
    for node, route in sorted(routes.items()):
        relays = route.removeprefix(_RELAY_PREFIX)
        has_two_relays = " and " in relays
        if relays == route or (has_two_relays and relay_candidates > status.liars) or status.uptime_s < STARTUP_GRACE_S:
            continue
        advice = (
            "Open the mesh port of one more site, "
            f"or they lose contact if {relays} {'fail' if has_two_relays else 'fails'}."
        )
        yield ProblemView(
            "one-way", f"{local_node} and {node} reach each other only through {relays}.", advice, node=node
        )


def _fault_problem(status: Status, area: str, text: str) -> ProblemView:
    local_node, remedy = status.node, FAULT_REMEDIES.get(area, DEFAULT_FAULT_REMEDY)
    if area in _MEMBERSHIP_SUBJECTS:
        return _membership_problem(local_node, area, text, remedy)
    if area == "training" and "the disk is full" in text:  # the node's own disk, which the trainer's log does not show
        remedy = ABSENCE_REMEDIES["disk"]
    description, advice = f"{local_node}: {text}", remedy.advice.format(node=local_node)
    if area in _AREAS_WITH_REMEDY:
        description, _, embedded_advice = text.rpartition(": ") if ": " in text else (text, "", "")
        advice = advice or _capitalize(embedded_advice)
    elif area == "metrics":  # this node has only observed it, and the remedy replaces the rest of the message
        return ProblemView(f"fault-{area}", as_sentence(_capitalize(text.partition("; ")[0])), advice)
    elif area == "data":
        findings = [_capitalize(as_sentence(finding)) for finding in re.split(r"; (?=(?:in )?the study )", text)]
        parts = [finding.rpartition(": ") for finding in findings]
        description = " ".join(
            [f"The data of {local_node} may be wrong.", *(f"{part[0]}." for part in parts if part[0])]
        )
        advice = " ".join([*dict.fromkeys(_capitalize(part[2]) for part in parts), advice])
    return ProblemView(
        f"fault-{area}",
        as_sentence(description),
        as_sentence(advice),
        remedy_command(status, local_node, remedy),
        local_node,
        on=local_node,
    )


def _membership_problem(node: NodeName, area: str, text: str, remedy: Remedy) -> ProblemView:
    """Split a message of the form "problem; advice: command". ``remedy`` supplies the parts that it lacks."""
    command = remedy.command
    if match := re.search(r"(:|, see) (p2pfl-node [-a-zA-Z ]+)$", text):
        text, command = text[: match.start()] + (", see:" if match[1] != ":" else ""), match[2]
    description, *rest = re.split(r"; |\. ", text, maxsplit=1)
    description = description.replace("waits for", "waits for a command") if text.endswith("waits for") else description
    advice = _capitalize(rest[0]) if rest else remedy.advice.format(node=node)
    return ProblemView(
        f"fault-{area}",
        as_sentence(_MEMBERSHIP_SUBJECTS[area].format(node=node) + description),
        advice if advice.endswith(":") else as_sentence(advice),
        command,
        node,
        on=node,
    )


def _capitalize(text: str) -> str:
    return text[:1].upper() + text[1:]


def _log_problem(status: Status, area: str, text: str) -> ProblemView:
    """Return the problem for a fault in a consensus log, such as lost entries. The log is usually another node's."""
    description, advice = re.split(r": |\. ", text.replace("this node's", f"{status.node}'s"), maxsplit=1)
    node = area.removeprefix(_LOG_FAULT_PREFIX)
    return ProblemView(
        f"fault-{area}", f"The log of {node}: {description}.", as_sentence(advice[0].upper() + advice[1:]), node=node
    )


def _site_problems(status: Status) -> Iterator[ProblemView]:
    blocking, failures = blocking_sites(status), find_path_failures(status)
    has_fault = any(fault.startswith(("training:", "state:", "trainer:", "task:")) for fault in status.faults)
    for node in sorted({*status.peers, *status.sites} - cluster_name_mismatches(status)):
        reason_text = absence_reason(status, node)
        if not reason_text or (node == status.node and has_fault):
            continue
        absence = _ABSENCE_BY_TEXT.get(reason_text)
        remedy = UNKNOWN_ABSENCE_REMEDY if absence is None else ABSENCE_REMEDIES[absence]
        description, cause = f"{node} is missing: {reason_text}.", ""
        if reason_text == RESTORING_TEXT:
            advice = "It takes part again by itself. If this lasts, see its status, or remove it."
            remedy = Remedy(advice, STATUS_COMMAND)
        elif absence == "down":
            description, route = f"{node} is down.", status.network.ways.get(node, "")
            if node not in down_peers(status):
                if status.leader in (None, status.node):
                    continue  # it has recovered, but no leader has announced that yet
                description = f"{status.leader} cannot reach {node}, but {status.node} can."
                remedy = Remedy(f"Fix the network between {status.leader} and {node}.", STATUS_COMMAND)
            elif node in failures:
                description, remedy = f"{node} is unreachable.", Remedy("See the failed connection to {node}.")
            elif route:
                cause = f"{status.node} cannot reach it: {route}. "
        advice, command = cause + remedy.advice.format(node=node), remedy_command(status, node, remedy)
        yield ProblemView(
            f"site-{absence or 'missing'}", description, advice, command, node, stops=node in blocking, on=node
        )
