"""Diagnoses cluster problems and suggests remedies, for the console, ``status`` and the metrics.

Everything here is a pure function of a status, except ``FirstSeenTracker``, which takes the time from its caller. Each
message names the machine that it concerns. If this node cannot determine a cause, the message reports the symptom.
"""

import re
from collections.abc import Iterator

from msgspec.structs import replace

from appliance.common.absence import REASONS, Absence, any_of
from appliance.common.ids import Monotonic, NodeName, StudyName
from appliance.operator.cluster_health import (
    ELECTION_TAKES_S,
    down,
    has_majority,
    must_be_zero,
    nodes,
    outlook,
    reason,
    spare_sites,
    verdict,
    votes,
)
from appliance.operator.formatting import quality, sentence, trend, underway, waits_for_approval
from appliance.operator.host_diagnostics import of_machines, strangers
from appliance.operator.remedies import ABSENCES, FAULTS, LOG, STATUS, UNKNOWN, Remedy, of_machine
from appliance.operator.views import ProblemView, Status

UNDATED = frozenset({"certificate", "authority"})
"""Problem kinds that concern an upcoming expiry, and therefore have no duration."""

_ABSENCES: dict[str, Absence] = {text: absence for absence, text in REASONS.items()}
_WITH_CURE = frozenset({"connection", "copy", "trainer"})
"""Fault areas whose message already ends with a remedy."""
SETTLES_S = 60.0
"""Time allowed after startup for the nodes to connect to each other."""
_THROUGH = "through "
_LOG_OF = "log of "
"""Prefix of fault areas that concern a consensus log. It is followed by the log's owner, which may be another node."""


def advised(status: Status) -> Status:
    """Return the status with its derived fields filled in: summary, node states, trend, problems and resilience."""
    problems = sorted(_problems(status), key=lambda problem: not problem.stops)
    return replace(
        status,
        nodes=nodes(status),
        must_be_zero=must_be_zero(status, problems),
        underway=underway(status),
        verdict=verdict(status, problems),
        trend=trend(status),
        quality=quality(status),
        spare=votes(status).spare,
        problems=problems,
        outlook=list(outlook(status)),
    )


class FirstSeenTracker:
    """Tracks when each problem was first seen. Problems are identified by their ``key``."""

    def __init__(self) -> None:
        self._first: dict[tuple[str, NodeName | None, StudyName | None], Monotonic] = {}

    def dated(self, status: Status, now: Monotonic) -> Status:
        """Return the status with the duration of each problem filled in."""
        self._first = {key: self._first.get(key, now) for key in (each.key for each in status.problems)}
        problems = [
            problem
            if problem.since_s is not None or problem.kind in UNDATED
            else replace(problem, since_s=now - self._first[problem.key])
            for problem in status.problems
        ]
        missing = {problem.node: problem.since_s for problem in problems if problem.kind.startswith("site-")}
        nodes = {node: replace(view, since_s=missing.get(node)) for node, view in status.nodes.items()}
        return replace(status, problems=problems, nodes=nodes)


def _problems(status: Status) -> Iterator[ProblemView]:
    yield from _of_the_cluster(status)
    yield from _of_this_node(status)
    yield from _of_closed_sites(status)
    if has_majority(status):  # without a quorum no site participates, which is already reported above
        yield from _of_the_sites(status)
        yield from waits_for_approval(status)
    yield from of_machines(status)


def _of_the_cluster(status: Status) -> Iterator[ProblemView]:
    if status.leader is not None or any(fault.startswith("members: ") for fault in status.faults):
        return  # a membership fault is reported separately and explains the missing leader
    count, me, since = votes(status), status.node, status.leader_since_s
    if not status.is_member:
        yield ProblemView(
            "no-member",
            f"{me} is not a member of the cluster.",
            "Add it if it should participate. HOST is the address at which the others reach it.",
            f"p2pfl-node member add {me} --host HOST",
            stops=True,
            since_s=since,
            on="any other node",
        )
    elif count.spare < 0:
        silent = sorted(down(status) & set(status.voters) - strangers(status))
        needed = min(-count.spare, len(silent))
        which = any_of(silent, needed) if silent else ""
        runs, them = ("it is", "it") if needed == 1 else ("they are", "them")
        yield ProblemView(
            "no-majority",
            f"No quorum: {me} reaches {count.up - 1} of the {count.members - 1} other nodes, and needs "
            f"{count.needed - 1}.",
            f"Start {which}. If {runs} already running, fix the network between {them} and {me}."
            if silent
            else "See below for why the others reject it.",
            of_machine(status, silent[0], ABSENCES["down"]) if silent else "",
            stops=True,
            since_s=since,
            on=which,
        )
    elif since > ELECTION_TAKES_S:
        yield ProblemView(
            "no-leader",
            f"{me} reaches {count.up - 1} of the {count.members - 1} other nodes, but no leader is elected.",
            "They may be unable to reach each other, or have lost log entries. Check the status of each node.",
            STATUS,
            stops=True,
            since_s=since,
            on="each node",
        )


def _of_this_node(status: Status) -> Iterator[ProblemView]:
    for fault in status.faults:
        area, _, text = fault.partition(": ")
        if area.endswith("s certificate"):
            continue  # ``host_problems`` reports it in more detail
        yield _of_a_log(status, area, text) if area.startswith(_LOG_OF) else _fault(status, area, text)


def _of_closed_sites(status: Status) -> Iterator[ProblemView]:
    """Yield a problem for each peer that is reachable only through too few relays to tolerate their failure."""
    me, ways = status.node, status.network.ways
    could_pass_on = sum(way == "direct" for way in ways.values())
    for node, way in sorted(ways.items()):
        thirds = way.removeprefix(_THROUGH)
        are_two = " and " in thirds
        if thirds == way or (are_two and could_pass_on > status.liars) or status.uptime_s < SETTLES_S:
            continue
        todo = (
            f"Open the mesh port of one more site, or they lose contact if {thirds} {'fail' if are_two else 'fails'}."
        )
        yield ProblemView("one-way", f"{me} and {node} reach each other only through {thirds}.", todo, node=node)


def _fault(status: Status, area: str, text: str) -> ProblemView:
    me, cure = status.node, FAULTS.get(area, LOG)
    what, todo = f"{me}: {text}", cure.todo.format(node=me)
    if area in _WITH_CURE:
        what, _, known = text.rpartition(": ") if ": " in text else (text, "", "")
        todo = todo or known[:1].upper() + known[1:]
    return ProblemView(f"fault-{area}", sentence(what), sentence(todo), of_machine(status, me, cure), me, on=me)


def _of_a_log(status: Status, area: str, text: str) -> ProblemView:
    """Return the problem for a fault in a consensus log, such as lost entries. The log is usually another node's."""
    what, todo = re.split(r": |\. ", text.replace("this node's", f"{status.node}'s"), maxsplit=1)
    node = area.removeprefix(_LOG_OF)
    return ProblemView(f"fault-{area}", f"The log of {node}: {what}.", sentence(todo[0].upper() + todo[1:]), node=node)


def _of_the_sites(status: Status) -> Iterator[ProblemView]:
    stops = spare_sites(status) < 0
    has_fault = any(fault.startswith(("training:", "state:", "trainer:", "task:")) for fault in status.faults)
    for node in sorted({*status.peers, *status.sites} - strangers(status)):
        why = reason(status, node)
        if not why or (node == status.node and has_fault):
            continue
        absence = _ABSENCES.get(why)
        cure = UNKNOWN if absence is None else ABSENCES[absence]
        what, cause = f"{node} is missing: {why}.", ""
        if absence == "down":
            what, way = f"{node} is down.", status.network.ways.get(node, "")
            if node not in down(status):
                if status.leader in (None, status.node):
                    continue  # it has recovered, but no leader has announced that yet
                what = f"{status.leader} cannot reach {node}, but {status.node} can."
                cure = Remedy(f"Fix the network between {status.leader} and {node}.", STATUS)
            elif way:
                cause = f"{status.node} cannot reach it: {way}. "
        todo, command = cause + cure.todo.format(node=node), of_machine(status, node, cure)
        yield ProblemView(f"site-{absence or 'missing'}", what, todo, command, node, stops=stops, on=node)
