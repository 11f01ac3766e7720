"""Log messages for operators: committed rounds, persistent problems, slow waits and leader changes."""

import logging
from collections.abc import Iterable, Iterator, Mapping
from typing import NamedTuple

from appliance.common.absence import roll_call
from appliance.common.ids import Monotonic, NodeName, StudyName, Term
from appliance.node.monitoring.status import Who
from appliance.operator.diagnostics import UNDATED
from appliance.operator.views import ProblemView, Status
from appliance.rounds.actions import WaitReason
from appliance.rounds.aggregator import ASKED_FOR
from appliance.rounds.lineage import Lineage

SAID_AFTER_S = 10.0
"""Shorter problems are not logged: a restarted node is back within this time."""

_SAID_ELSEWHERE = frozenset({*UNDATED, "site-stopped"})

log = logging.getLogger(__name__)

_Key = tuple[str, NodeName | None, StudyName | None]


class LogLine(NamedTuple):
    """A log message: the event (``text``), its cause and remedy (``details``), and the node concerned, if any."""

    level: int
    text: str
    more: str
    node: NodeName | None


class ProblemLogger:
    """Logs each persistent problem of ``status`` once, with its remedy, and again when it is resolved."""

    def __init__(self) -> None:
        self._said: dict[_Key, str] = {}

    def lines(self, status: Status) -> Iterator[LogLine]:
        """Yield the messages that are due."""
        present: set[_Key] = set()
        for problem in status.problems:
            key = problem.key
            present.add(key)
            lasts = problem.since_s is not None and problem.since_s >= SAID_AFTER_S
            if lasts and key not in self._said and not _is_said_elsewhere(problem, status.node):
                self._said[key] = problem.what
                yield LogLine(logging.WARNING, problem.what, f" {problem.todo}", problem.node)
        for key in self._said.keys() - present:
            yield LogLine(logging.INFO, f"Resolved: {self._said.pop(key)}", "", key[1])


def _is_said_elsewhere(problem: ProblemView, me: NodeName) -> bool:
    """Return whether a problem is already logged, in full detail, where it is detected, as local faults are."""
    is_own_absence = problem.node == me and problem.kind.startswith("site-")
    return problem.kind in _SAID_ELSEWHERE or problem.kind.startswith("fault-") or is_own_absence


def say_committed(lineage: Lineage) -> None:
    """Log the latest committed round in one line. On a healthy cluster, nothing else is logged about a round."""
    head = lineage.head
    if head is None:
        return
    where = {"round": head.round}
    if head.rolled_back_to is not None:
        text = f"round {head.round}: version {head.version} is a rollback to version {head.rolled_back_to}"
        if head.because == ASKED_FOR:
            log.info("%s: %s", text, head.because, extra=where)
        else:
            todo = "check what has changed at the sites: data, learning rate or membership"
            if head.rolled_back_to == head.version - 1:  # the round's updates are lost
                todo = "training continues with the next round"
            log.warning("%s: %s; %s", text, head.because, todo, extra=where)
        return
    parts = [f"version {head.version} by {head.leader}"]
    if head.version:
        parts.append(f"{roll_call(head.members, head.updates, head.absent)}, {head.duration_s:.1f} s")
    if head.judged is not None:
        parts.append(f"version {head.version - 1} has {head.judged}")
    log.info("round %d: %s", head.round, "; ".join(parts), extra=where)


FIRST_S = 5.0
"""A wait is first logged when it exceeds its usual duration by this much."""
MOST_S = 600.0


class SlowWaitLogger:
    """Logs unusually long waits, at exponentially growing intervals."""

    def __init__(self) -> None:
        self._due: dict[tuple[Who, Monotonic], float] = {}

    def lines(self, waits: Iterable[tuple[Who, WaitReason]], usual_s: Mapping[Who, float], now: Monotonic) -> list[str]:
        """Return the messages that are due. ``usual_s``: the duration of each component's wait on a healthy cluster."""
        lines = []
        due_by_wait = {}
        for who, wait in waits:
            lasted = now - wait.since
            due = self._due.get((who, wait.since), usual_s[who] + FIRST_S)
            if lasted >= due:
                bound = "" if wait.until is None else f", {max(0.0, wait.until - now):.0f} s left"
                lines.append(f"{who}: {wait.reason} (for {lasted:.0f} s{bound})")
                due = min(2 * lasted, lasted + MOST_S)
            due_by_wait[who, wait.since] = due
        self._due = due_by_wait
        return lines


HEARD_WITHIN_S = 1.0
"""A follower learns of a new leader up to this much later, and so measures a shorter period."""


class LeaderChangeLogger:
    """Describes each leader change in one line, which is the same on all nodes.

    Args:
        period_s: the time after which a leader resigns.
    """

    def __init__(self, period_s: float) -> None:
        self._period_s = period_s
        self._former: NodeName | None = None
        self._since = Monotonic(0.0)

    def line(self, term: Term, leader: NodeName, now: Monotonic) -> str:
        """Return a line such as "node2's period ended: node3 leads term 6"."""
        former, led_s = self._former, now - self._since
        self._former, self._since = leader, now
        text = f"{leader} leads term {term}"
        if former is None:
            return text
        if former == leader:
            return f"{text} too"
        is_over = led_s >= self._period_s - HEARD_WITHIN_S
        return f"{former}'s period ended: {text}" if is_over else f"{text}, after {former}"
