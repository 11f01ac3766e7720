"""What people are told in the log: each round in one line, and those problems of ``status`` that last."""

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
"""A node that was started again is back within this time, so a shorter problem is not logged."""

_SAID_ELSEWHERE = frozenset({*UNDATED, "site-stopped"})

log = logging.getLogger(__name__)

_Key = tuple[str, NodeName | None, StudyName | None]


class LogLine(NamedTuple):
    """``text`` says what happened, ``more`` why and what to do; ``node``: whom it is about, if it is about one."""

    level: int
    text: str
    more: str
    node: NodeName | None


class ProblemLogger:
    """Says each problem once, with what to do about it, and its end."""

    def __init__(self) -> None:
        self._said: dict[_Key, str] = {}

    def lines(self, status: Status) -> Iterator[LogLine]:
        """Return what is to be logged now."""
        present: set[_Key] = set()
        for problem in status.problems:
            key = problem.key
            present.add(key)
            lasts = problem.since_s is not None and problem.since_s >= SAID_AFTER_S
            if lasts and key not in self._said and not _is_said_elsewhere(problem, status.node):
                self._said[key] = problem.what
                yield LogLine(logging.WARNING, problem.what, f" {problem.todo}", problem.node)
        for key in self._said.keys() - present:
            yield LogLine(logging.INFO, f"This is over: {self._said.pop(key)}", "", key[1])


def _is_said_elsewhere(problem: ProblemView, me: NodeName) -> bool:
    """What is wrong on this node itself is logged where it is noticed, with all details."""
    is_own_absence = problem.node == me and problem.kind.startswith("site-")
    return problem.kind in _SAID_ELSEWHERE or problem.kind.startswith("fault-") or is_own_absence


def say_committed(lineage: Lineage) -> None:
    """Log the round in one line: on a healthy cluster this is all that a node logs of it."""
    head = lineage.head
    if head is None:
        return
    where = {"round": head.round}
    if head.rolled_back_to is not None:
        text = f"round {head.round}: version {head.version} has the bytes of version {head.rolled_back_to} again"
        if head.because == ASKED_FOR:
            log.info("%s: %s", text, head.because, extra=where)
        else:
            todo = "find out what has changed at the sites: the data, a learning rate, a member"
            if head.rolled_back_to == head.version - 1:  # the round's updates are lost
                todo = "the sites train for the next round"
            log.warning("%s: %s; %s", text, head.because, todo, extra=where)
        return
    parts = [f"version {head.version} by {head.leader}"]
    if head.version:
        parts.append(f"{roll_call(head.members, head.updates, head.absent)}, {head.duration_s:.1f} s")
    if head.judged is not None:
        parts.append(f"version {head.version - 1} has {head.judged}")
    log.info("round %d: %s", head.round, "; ".join(parts), extra=where)


# When a long wait is worth a line in the log: soon after it began, then ever more rarely.


FIRST_S = 5.0
"""A wait that is longer than usual by this much is worth a line."""
MOST_S = 600.0


class SlowWaitLogger:
    """Watches the waits of one node: silent about the usual ones, and never the same line each second."""

    def __init__(self) -> None:
        """Nothing has been waited for yet."""
        self._due: dict[tuple[Who, Monotonic], float] = {}

    def lines(self, waits: Iterable[tuple[Who, WaitReason]], usual_s: Mapping[Who, float], now: Monotonic) -> list[str]:
        """Return what is to be logged now. ``usual_s``: how long the present waits last while all is well."""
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


# Says who leads now, and why no longer the node before: one line, the same on all nodes.


HEARD_WITHIN_S = 1.0
"""A follower hears of a new leader up to this much later, and so measures a shorter period."""


class LeaderChangeLogger:
    """Remembers who led last, and since when.

    Args:
        period_s: after this time a leader resigns.
    """

    def __init__(self, period_s: float) -> None:
        self._period_s = period_s
        self._former: NodeName | None = None
        self._since = Monotonic(0.0)

    def line(self, term: Term, leader: NodeName, now: Monotonic) -> str:
        """Return a line such as "node2's period is over: node3 leads term 6"."""
        former, led_s = self._former, now - self._since
        self._former, self._since = leader, now
        text = f"{leader} leads term {term}"
        if former is None:
            return text
        if former == leader:
            return f"{text} too"
        is_over = led_s >= self._period_s - HEARD_WITHIN_S
        return f"{former}'s period is over: {text}" if is_over else f"{text}, after {former}"
