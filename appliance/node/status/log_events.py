"""Log messages for operators: committed rounds, persistent problems, slow waits and leader changes."""

import logging
from collections.abc import Iterable, Iterator, Mapping
from typing import NamedTuple

from appliance.common.absence_reasons import format_participation
from appliance.common.ids import Monotonic, NodeName, StudyName, Term
from appliance.common.problems.studies import LEFT_OUT, UPDATES_MISSING
from appliance.federation.rounds.actions import WaitReason
from appliance.federation.studies.rollback_reasons import OPERATOR_ROLLBACK_REASON
from appliance.federation.studies.state import StudyState
from appliance.node.status.cluster_health import find_absence, has_quorum, studies_without
from appliance.node.status.diagnostics import EXPIRY_KINDS
from appliance.node.status.site_participation import absences
from appliance.node.status.waits import Component
from appliance.protocol.model_metadata import GlobalModel
from appliance.sdk.views.problems import ProblemView
from appliance.sdk.views.status import Status

PROBLEM_LOG_DELAY_S = 10.0
"""A problem is logged only after it has lasted this long. A restarted node is back within this time."""

_LOGGED_ELSEWHERE = frozenset({*EXPIRY_KINDS, "site-stopped", LEFT_OUT.kind, UPDATES_MISSING.kind})
_ROUND_ABSENCES = frozenset({"site-task", "site-no-step", "site-approval", "site-privacy", "site-late", "site-trainer"})
"""The absences that the status shows only while a study is running."""

log = logging.getLogger(__name__)

_Key = tuple[str, NodeName | None, StudyName | None]


class LogLine(NamedTuple):
    """A log message: the event (``text``), its cause and remedy (``details``), and the node concerned, if any."""

    level: int
    text: str
    details: str
    node: NodeName | None


class ProblemLogger:
    """Logs each persistent problem of ``status`` once, with its remedy, and again when it ends."""

    def __init__(self) -> None:
        self._logged: dict[_Key, tuple[str, StudyName | None]] = {}

    @property
    def studies(self) -> set[StudyName]:
        """The studies of the logged problems. ``lines`` takes one that the status lacks to be deleted."""
        return {study for _, study in self._logged.values() if study is not None}

    def lines(self, status: Status) -> Iterator[LogLine]:
        """Yield the messages that are due."""
        active: set[_Key] = set()
        for problem in status.distinct_problems:
            key = problem.key
            active.add(key)
            if key in self._logged:
                continue
            is_persistent = problem.since_s is not None and problem.since_s >= PROBLEM_LOG_DELAY_S
            if is_persistent and not _is_logged_elsewhere(problem, status.node):
                self._logged[key] = problem.what, _find_concerned_study(problem, status)
                yield LogLine(level=logging.WARNING, text=problem.what, details=f" {problem.todo}", node=problem.node)

        for key in self._logged.keys() - active:
            _kind, node, _study = key
            text, study = self._logged.pop(key)
            outcome = _describe_outcome(key, study, status)
            yield LogLine(level=logging.INFO, text=f"{outcome}: {text}", details="", node=node)


def _find_concerned_study(problem: ProblemView, status: Status) -> StudyName | None:
    """Return the study without which a problem is no longer visible; None for a problem of a node or the cluster."""
    if problem.kind not in _ROUND_ABSENCES or problem.node is None:
        return problem.study
    studies = studies_without(status, problem.node)
    return studies[0].name if studies else None


def _describe_outcome(key: _Key, name: StudyName | None, status: Status) -> str:
    """Return why a problem has left the status: "Resolved" only if nothing else explains that."""
    kind, node, _ = key
    if name is None:
        return "Resolved"

    study = next((study for study in status.studies if study.name == name), None)
    if study is None:
        return f"No longer applies, because {name} was deleted"
    if node in study.absent_sites("refused"):
        return f"No longer applies, because {node} has refused {name}"
    if study.state in ("finished", "paused"):
        return f"No longer applies, because {name} is {study.state}"

    has_no_round = kind in _ROUND_ABSENCES and study.state != "training"
    is_missing = node is not None and find_absence(status, node) is not None
    if has_no_round or is_missing or not has_quorum(status):
        return "No longer reported"
    return "Resolved"


def _is_logged_elsewhere(problem: ProblemView, local_node: NodeName) -> bool:
    """Return whether the code that detects a problem already logs it in full, as it does for local faults."""
    if problem.kind in _LOGGED_ELSEWHERE:
        return True
    is_local_fault = problem.kind.startswith("fault-")
    is_own_absence = problem.node == local_node and problem.kind.startswith("site-")
    return is_local_fault or is_own_absence


def log_committed_round(state: StudyState) -> None:
    """Log the latest committed round in one line. On a healthy cluster, nothing else is logged about a round."""
    head = state.lineage.head
    if head is None:
        return

    fields = {"round": head.round}
    if not state.study.kind.has_model:
        level, text = _describe_sum(state, head)
        log.log(level, text, extra=fields)
        return

    if head.rolled_back_to is not None:
        text = f"study {head.study}: version {head.version} is a rollback to version {head.rolled_back_to}"
        if head.because == OPERATOR_ROLLBACK_REASON:
            log.info("%s: %s", text, head.because, extra=fields)
            return
        if head.rolled_back_to == head.version - 1:  # the round's updates are lost
            remedy = "training continues with the next round"
        else:
            remedy = "check what has changed at the sites: data, learning rate or membership"
        log.warning("%s: %s; %s", text, head.because, remedy, extra=fields)
        return

    details = _describe_model(state, head)
    _, study_round = next(state.study_rounds())  # the newest round comes first
    if study_round:
        name = f"round {study_round}"
    elif head.version:
        name = "statistics round"
    else:
        name = "initial model"
    log.info("study %s, %s: %s", head.study, name, details, extra=fields)


def _describe_model(state: StudyState, head: GlobalModel) -> str:
    """Describe the round that produced a model: its leader, participation, times, and the base model's metrics."""
    text = f"version {head.version} by {head.leader}"
    if head.version:
        participation = format_participation(head.members, head.updates, absences(state, head))
        text += f"; {participation}, {head.duration_s:.1f} s"
    if times := head.times:
        text += f" (training {times.training_s:.1f}, transfer {times.transfer_s:.1f}, waiting {head.waiting_s:.1f})"

    if head.judged is not None:
        metrics, margins = state.with_margins(head.judged, head.updates)
        text += f"; version {head.version - 1} has {metrics.format(margins)}"
    return text


def _describe_sum(state: StudyState, head: GlobalModel) -> tuple[int, str]:
    """Return the log level and the message for the latest entry of an analysis."""
    progress = state.progress.analysis
    if head.rolled_back_to is not None:
        return logging.WARNING, f"study {head.study}: sum {progress.sums + 1} is repeated: {head.because}"
    if progress.has_result and state.study.is_summing:
        return logging.INFO, f"study {head.study}: its script has all of its totals"
    if progress.has_result:
        level = logging.WARNING if progress.has_failed else logging.INFO
        return level, f"study {head.study}: {state.state_reason}"
    if not head.version:
        return logging.INFO, f"study {head.study}: its sums begin"

    noun = "site" if head.updates == 1 else "sites"
    details = f"by {head.leader}; {head.updates} {noun}, {head.duration_s:.1f} s"
    return logging.INFO, f"study {head.study}, sum {progress.sums}: {details}"


SLOW_WAIT_MARGIN_S = 5.0
"""A wait is first logged when it exceeds its usual duration by this much."""
MAX_LOG_INTERVAL_S = 600.0


class SlowWaitLogger:
    """Logs unusually long waits, at exponentially growing intervals."""

    def __init__(self) -> None:
        self._due: dict[tuple[Component, Monotonic], float] = {}
        """For each wait, by its component and start: the duration in seconds at which it is logged next."""

    def lines(
        self, waits: Iterable[tuple[Component, WaitReason]], usual_s: Mapping[Component, float], now: Monotonic
    ) -> list[str]:
        """Return the messages that are due. ``usual_s``: the duration of each component's wait on a healthy cluster."""
        lines = []
        due_by_wait = {}
        for component, wait in waits:
            key = component, wait.since
            first_due_s = usual_s[component] + SLOW_WAIT_MARGIN_S
            due_s = self._due.get(key, first_due_s)

            elapsed_s = now - wait.since
            if elapsed_s >= due_s:
                times = f"for {elapsed_s:.0f} s"
                if wait.until is not None:
                    left_s = max(0.0, wait.until - now)
                    times += f", {left_s:.0f} s left"
                lines.append(f"{component}: {wait.reason} ({times})")
                due_s = min(2 * elapsed_s, elapsed_s + MAX_LOG_INTERVAL_S)
            due_by_wait[key] = due_s

        self._due = due_by_wait
        return lines


PERIOD_TOLERANCE_S = 1.0
"""Tolerance for deciding that a leader served its full ``period_s``. Followers learn of a new leader a little late."""


class LeaderChangeLogger:
    """Describes each leader change in one line, which is the same on all nodes.

    Args:
        period_s: the time after which a leader resigns.
    """

    def __init__(self, period_s: float) -> None:
        self._period_s = period_s
        self._previous_leader: NodeName | None = None
        self._since = Monotonic(0.0)

    def line(self, term: Term, leader: NodeName, now: Monotonic) -> str:
        """Return a line such as "node2's period ended: node3 leads term 6"."""
        previous = self._previous_leader
        led_s = now - self._since
        self._previous_leader = leader
        self._since = now

        text = f"{leader} leads term {term}"
        if previous is None:
            return text
        if previous == leader:
            return f"{text} too"
        if led_s >= self._period_s - PERIOD_TOLERANCE_S:
            return f"{previous}'s period ended: {text}"
        return f"{text}, after {previous}"
