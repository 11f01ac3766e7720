"""The cluster's problems, and what to do about them: the sentences of the console, ``status`` and the metrics.

Pure functions turn a status into sentences. Only ``FirstSeenTracker`` has a state, and gets the time from its caller. Each
sentence names the machine that it is about. If this node can't know a cause, the sentence says what this node sees.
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
"""Problems without a time since when they exist: they are about something that ends soon."""

_ABSENCES: dict[str, Absence] = {text: absence for absence, text in REASONS.items()}
_WITH_CURE = frozenset({"connection", "copy", "trainer"})
"""Faults whose own text ends with what to do."""
SETTLES_S = 60.0
"""After a start, nodes need this long to connect to each other."""
_THROUGH = "through "
_LOG_OF = "log of "
"""Begins faults about a consensus log. The name of the log's node follows, which may be another node."""


def advised(status: Status) -> Status:
    """Return a status with its verdict, its trend, its problems and its outlook filled in."""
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
    """Remembers when each problem was first seen. Problems with the same ``key`` are the same problem."""

    def __init__(self) -> None:
        self._first: dict[tuple[str, NodeName | None, StudyName | None], Monotonic] = {}

    def dated(self, status: Status, now: Monotonic) -> Status:
        """Return the status with the time that each problem has lasted."""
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
    if has_majority(status):  # without a majority no site contributes, and one problem above says so
        yield from _of_the_sites(status)
        yield from waits_for_approval(status)
    yield from of_machines(status)


def _of_the_cluster(status: Status) -> Iterator[ProblemView]:
    if status.leader is not None or any(fault.startswith("members: ") for fault in status.faults):
        return  # a problem below says why this node can't follow
    count, me, since = votes(status), status.node, status.leader_since_s
    if not status.is_member:
        yield ProblemView(
            "no-member",
            f"{me} is not a member of the cluster.",
            "Add it, if it should take part. HOST is where the others reach it.",
            f"p2pfl-node member add {me} --host HOST",
            stops=True,
            since_s=since,
            on="any other node",
        )
    elif count.spare < 0:
        silent = sorted(down(status) & set(status.voters) - strangers(status))
        needed = min(-count.spare, len(silent))
        which = any_of(silent, needed) if silent else ""
        runs, them = ("it runs", "it") if needed == 1 else ("they run", "them")
        yield ProblemView(
            "no-majority",
            f"{me} hears only {count.up - 1} of the {count.members - 1} other nodes, and needs {count.needed - 1}.",
            f"Start {which}. If {runs} already, mend the network between {them} and {me}."
            if silent
            else "See below why the others don't hear it.",
            of_machine(status, silent[0], ABSENCES["down"]) if silent else "",
            stops=True,
            since_s=since,
            on=which,
        )
    elif since > ELECTION_TAKES_S:
        yield ProblemView(
            "no-leader",
            f"{me} hears {count.up - 1} of the {count.members - 1} other nodes, and none is elected.",
            "They may not hear each other, or have lost a part of their logs. Each of them says what it sees.",
            STATUS,
            stops=True,
            since_s=since,
            on="each node",
        )


def _of_this_node(status: Status) -> Iterator[ProblemView]:
    for fault in status.faults:
        area, _, text = fault.partition(": ")
        if area.endswith("s certificate"):
            continue  # ``of_machines`` has more details
        yield _of_a_log(status, area, text) if area.startswith(_LOG_OF) else _fault(status, area, text)


def _of_closed_sites(status: Status) -> Iterator[ProblemView]:
    """Yield the nodes that this node reaches only through others, and loses if too many of these stop or lie."""
    me, ways = status.node, status.network.ways
    could_pass_on = sum(way == "direct" for way in ways.values())
    for node, way in sorted(ways.items()):
        thirds = way.removeprefix(_THROUGH)
        are_two = " and " in thirds
        if thirds == way or (are_two and could_pass_on > status.liars) or status.uptime_s < SETTLES_S:
            continue
        todo = f"Open the mesh port of one more site, or they part when {thirds} {'stop' if are_two else 'stops'}."
        yield ProblemView("one-way", f"{me} and {node} reach each other only through {thirds}.", todo, node=node)


def _fault(status: Status, area: str, text: str) -> ProblemView:
    me, cure = status.node, FAULTS.get(area, LOG)
    what, todo = f"{me}: {text}", cure.todo.format(node=me)
    if area in _WITH_CURE:
        what, _, known = text.rpartition(": ") if ": " in text else (text, "", "")
        todo = todo or known[:1].upper() + known[1:]
    return ProblemView(f"fault-{area}", sentence(what), sentence(todo), of_machine(status, me, cure), me, on=me)


def _of_a_log(status: Status, area: str, text: str) -> ProblemView:
    """Return the problem that a node's consensus log has lost entries. It is mostly another node's log."""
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
                    continue  # it is back, and no leader has announced that yet
                what = f"{status.leader} does not hear {node}, and {status.node} does."
                cure = Remedy(f"Mend the network between {status.leader} and {node}.", STATUS)
            elif way:
                cause = f"{status.node} can't reach it: {way}. "
        todo, command = cause + cure.todo.format(node=node), of_machine(status, node, cure)
        yield ProblemView(f"site-{absence or 'missing'}", what, todo, command, node, stops=stops, on=node)
