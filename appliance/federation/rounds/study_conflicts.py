"""Finds the studies that must wait for another to end, because sharing a site would change a result.

The waiting study waits at all of its sites. The order follows from the log, so no two studies wait for each other.
"""

import math
from collections.abc import Callable, Collection, Iterable, Mapping
from typing import NamedTuple, Protocol

from appliance.common.absence_reasons import format_names
from appliance.common.ids import NodeName, Round, StudyName
from appliance.federation.studies.state import StudyState
from appliance.protocol.messages import SitePrograms
from appliance.protocol.settings import TaskSettings

_UNKNOWN_PROGRAMS = SitePrograms(has_budget=True)


class TaskTraits(Protocol):
    """The properties of ``appliance.task_types.base.TaskType`` that matter for sharing a site."""

    @property
    def imports_code(self) -> bool: ...
    @property
    def has_server_app(self) -> bool: ...
    @property
    def runs_bundled_program(self) -> bool: ...


FindTaskTraits = Callable[[TaskSettings], TaskTraits]


class Conflict(NamedTuple):
    """Why a study must wait until the study ``holder`` has ended. ``reason`` is a clause for operators."""

    holder: StudyName
    reason: str


class Demands(NamedTuple):
    """What a study needs of its sites.

    Attributes:
        sites: the sites that have not refused it. One of them may approve in the middle of a round.
        code, state_sites: the code that a restart would deprive of its state, and the sites that run it.
        unnamed_sites: the sites at which a program that names no study does its work.
        budget_sites: the sites at which it may spend a total privacy budget.
    """

    state: StudyState
    sites: frozenset[NodeName]
    code: str
    state_sites: frozenset[NodeName]
    unnamed_sites: frozenset[NodeName]
    budget_sites: frozenset[NodeName]

    @property
    def has_state_in_memory(self) -> bool:
        return bool(self.state_sites or self.unnamed_sites)


def find_demands(
    state: StudyState, task: TaskTraits, members: Collection[NodeName], programs: Mapping[NodeName, SitePrograms]
) -> Demands:
    """Return a study's demands. A site's false report of its ``programs`` can only delay that site's studies."""
    study = state.study
    sites = frozenset(site for site in state.sites(members) if state.approvals.get(site, True))
    code, state_sites = find_state_in_memory(state, task, sites)

    unnamed_sites = set()
    budget_sites = set()
    for site in sites:
        reported = programs.get(site, _UNKNOWN_PROGRAMS)
        if study.kind.has_model and reported.general == "program" and study.name not in reported.named:
            unnamed_sites.add(site)
        if study.privacy.epsilon is not None and reported.has_budget:
            budget_sites.add(site)

    return Demands(
        state=state,
        sites=sites,
        code=code,
        state_sites=state_sites,
        unnamed_sites=frozenset(unnamed_sites),
        budget_sites=frozenset(budget_sites),
    )


def find_state_in_memory(
    state: StudyState, task: TaskTraits, sites: frozenset[NodeName]
) -> tuple[str, frozenset[NodeName]]:
    """Return the code that loses its state if a trainer does another study's work, and which of ``sites`` run it."""
    if task.has_server_app:  # each message to a ClientApp runs in a new process anyway
        return "ServerApp", sites & {state.started_by}
    if state.initial.has_own_loop is False or not state.study.kind.has_model:
        return "", frozenset()
    if task.runs_bundled_program:
        return "script", sites
    if task.imports_code:
        return "training loop", sites
    return "", frozenset()


def find_conflicts(studies: Iterable[Demands], holds_sites: Callable[[Demands], bool]) -> dict[StudyName, Conflict]:
    """Return the conflict of each study that must wait.

    Args:
        studies: the studies that have their approvals, in the order of their starts.
        holds_sites: returns False for a study that can't advance and has nothing to lose, so that none waits for it.
    """
    conflicts = {}
    holders: list[Demands] = []
    for candidate in sorted(studies, key=_priority):
        if conflict := _find_conflict(holders, candidate):
            conflicts[candidate.state.study.name] = conflict
        elif holds_sites(candidate) and not candidate.state.study.is_trial:
            holders.append(candidate)
    return conflicts


def _priority(demands: Demands) -> tuple[bool, bool, float]:
    """Return a study's sort key. A study that has begun keeps what it needs; of the others, the shortest goes first."""
    state = demands.state
    is_exclusive = demands.has_state_in_memory or bool(demands.budget_sites) or not state.study.kind.has_model
    if is_exclusive and state.lineage.head is not None:
        return state.study.is_trial, False, -_last_round(state)
    return state.study.is_trial, True, _min_left_s(state)


def _last_round(state: StudyState) -> Round:
    """Return the round of a study's latest entry that is not an operator's rollback."""
    rounds = (model.round for model in reversed(state.lineage.models) if model.request is None)
    return next(rounds, 0)


def _min_left_s(state: StudyState) -> float:
    """Return the time that a study's remaining rounds take at their interval, or else at one round per second."""
    rounds = state.study.rounds
    if rounds.last is None:
        return math.inf
    return (rounds.last - state.trained_rounds) * max(rounds.interval_s, 1.0)


def _find_conflict(holders: Iterable[Demands], candidate: Demands) -> Conflict | None:
    for holder in holders:
        if reason := _find_reason(holder, candidate):
            return Conflict(holder=holder.state.study.name, reason=reason)
    return None


def _find_reason(holder: Demands, candidate: Demands) -> str:
    """Return why ``candidate`` can't run beside ``holder``; empty if it can."""
    has_model = candidate.state.study.kind.has_model
    if has_model != holder.state.study.kind.has_model:
        return ""  # an analysis has its own slot
    if candidate.state.study.is_trial:
        return "it only tests the cluster"

    common = holder.sites & candidate.sites
    shared = holder.state.approvers(common) | candidate.state.approvers(common)
    if shared and not has_model:
        return "a site computes the exact sums of one study at a time"
    if sites := shared & holder.state_sites:
        return f"that study's {holder.code} would lose its state at {format_names(sites)}"
    if sites := shared & candidate.state_sites:
        return f"its {candidate.code} can't share {format_names(sites)} without losing its state"
    if sites := shared & holder.unnamed_sites & candidate.unnamed_sites:
        return f"the program at {format_names(sites)} names no study"
    if sites := shared & holder.budget_sites & candidate.budget_sites:
        return f"it could spend the privacy budget that that study needs at {format_names(sites)}"
    return ""
