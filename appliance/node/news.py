"""What people are told in the log: each round in one line, and those problems of ``status`` that last."""

import logging
from collections.abc import Iterator
from typing import NamedTuple

from appliance.operator.advice import UNDATED
from appliance.operator.views import ProblemView, Status
from appliance.rounds.aggregator import ASKED_FOR
from appliance.rounds.lineage import Lineage
from appliance.words.ids import NodeName, StudyName
from appliance.words.sites import roll_call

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
