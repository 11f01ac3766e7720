"""Finds the studies that can't take turns, because a turn would change a result at a site that they share."""

import math
from collections.abc import Callable, Collection, Iterable, Mapping
from typing import Literal, NamedTuple, Protocol

from appliance.common.absence_reasons import format_names
from appliance.common.ids import NodeName, Round, StudyName
from appliance.federation.studies.state import StudyState
from appliance.protocol.messages import SitePrograms
from appliance.protocol.settings import TaskSettings

_Server = Literal["trainer", "named", "unnamed", "none"]
"""What does a study's work at a site: the built-in trainer, a program that names it, one that names no study, or
nothing."""


class TaskTraits(Protocol):
    """The properties of ``appliance.task_types.base.TaskType`` that matter for turns."""

    @property
    def imports_code(self) -> bool: ...
    @property
    def has_server_app(self) -> bool: ...
    @property
    def runs_bundled_program(self) -> bool: ...
    @property
    def is_started_by_site(self) -> bool: ...


FindTaskTraits = Callable[[TaskSettings], TaskTraits]


class Conflict(NamedTuple):
    """Why a study must wait until the study ``holder`` has ended. ``reason`` is a clause for operators."""

    holder: StudyName
    reason: str


class _Demands(NamedTuple):
    """What a study needs of its sites.

    Attributes:
        approvers: the sites that have approved it.
        sites: these, and the sites that have not decided. One of them may approve in the middle of a round.
        last_round: the latest round in which its sites have worked; -1 if there is none.
        state_holder, state_sites: the code that keeps state in memory between rounds, and the sites that run it.
        servers: what does its work at each site that has reported its programs.
        budget_sites: the sites at which it may spend a total privacy budget.
        is_plain: whether only built-in trainers do its work, and lose nothing when they switch.
    """

    state: StudyState
    approvers: frozenset[NodeName]
    sites: frozenset[NodeName]
    last_round: Round
    state_holder: str
    state_sites: frozenset[NodeName]
    servers: Mapping[NodeName, _Server]
    budget_sites: frozenset[NodeName]
    is_plain: bool


class TurnConflicts:
    """The conflicts with a set of studies that can advance.

    Args:
        programs: the sites' reports. A false report can only keep the studies of that site in a queue.
    """

    def __init__(
        self,
        studies: Iterable[StudyState],
        members: Collection[NodeName],
        programs: Mapping[NodeName, SitePrograms],
        task_traits: FindTaskTraits,
    ) -> None:
        self._task_traits = task_traits
        self._members = members
        self._programs = programs

        trainings = [self._demands(state) for state in studies if state.study.kind.has_model]
        holders = [each for each in trainings if each.last_round >= 0 and not each.state.study.is_trial]
        self._holders = sorted(holders, key=lambda each: each.last_round, reverse=True)
        self._special_holders = [each for each in self._holders if not each.is_plain]

    def find(self, state: StudyState) -> Conflict | None:
        """Return why a study can't have the next turn; None if it can."""
        candidate = self._demands(state)
        holders = self._special_holders if candidate.is_plain else self._holders
        for holder in holders:
            if holder.last_round <= candidate.last_round:
                break
            if reason := _find_reason(holder, candidate):
                return Conflict(holder=holder.state.study.name, reason=reason)
        return None

    def _demands(self, state: StudyState) -> _Demands:
        sites = frozenset(site for site in state.sites(self._members) if state.approvals.get(site, True))
        task = self._task_traits(state.study.task)
        state_holder, state_sites = find_state_in_memory(state, task, sites)
        servers = {site: _find_server(state, task, self._programs[site]) for site in sites if site in self._programs}

        budget_sites: frozenset[NodeName] = frozenset()
        if state.study.privacy.epsilon is not None:
            budget_sites = frozenset(site for site in servers if self._programs[site].has_budget)

        keeps_state = bool(state_sites) or _has_residual(state)
        has_only_trainers = all(server == "trainer" for server in servers.values())
        return _Demands(
            state=state,
            approvers=state.approvers(sites),
            sites=sites,
            last_round=last_worked_round(state),
            state_holder=state_holder,
            state_sites=state_sites,
            servers=servers,
            budget_sites=budget_sites,
            is_plain=has_only_trainers and not keeps_state and not budget_sites,
        )


def last_worked_round(state: StudyState) -> Round:
    """Return the latest round in which a study's sites have worked; -1 if there is none."""
    for model in reversed(state.lineage.models):
        if model.version > 0 and model.request is None:
            return model.round
    return -1


def find_state_in_memory(
    state: StudyState, task: TaskTraits, sites: frozenset[NodeName]
) -> tuple[str, frozenset[NodeName]]:
    """Return the code that a trainer would end to do another study's work, and which of ``sites`` run it."""
    if task.has_server_app:  # each message to a ClientApp runs in a new process anyway
        return "ServerApp", sites & {state.started_by}
    if task.runs_bundled_program:
        return "script", sites

    may_have_own_loop = task.imports_code and state.initial.has_own_loop is not False
    if may_have_own_loop and state.study.kind.has_model:
        return "training loop", sites
    return "", frozenset()


def _find_server(state: StudyState, task: TaskTraits, programs: SitePrograms) -> _Server:
    if state.study.name in programs.named:
        return "named"
    if programs.general == "program":
        return "unnamed"

    if task.is_started_by_site:
        return "none"
    if programs.general == "trainer" or not programs.named:  # the trainer may not be running at the moment
        return "trainer"
    return "none"


def _has_residual(state: StudyState) -> bool:
    study = state.study
    return study.privacy.exchange == "sealed" and study.delivery.compression != "float32"


def _find_reason(holder: _Demands, candidate: _Demands) -> str:
    """Return why ``candidate`` can't run between two rounds of ``holder``; empty if it can."""
    if sites := holder.state_sites & holder.approvers & candidate.sites:
        return f"a turn would end that study's {holder.state_holder} at {format_names(sites)}"
    if not candidate.state.study.kind.has_model:
        return ""  # an analysis is short, and no site's own program takes its work

    if reason := _find_site_reason(holder, candidate):
        return reason

    keeps_sites = candidate.state_sites & holder.approvers
    if keeps_sites and _min_left_s(candidate.state) >= _min_left_s(holder.state):
        return f"its {candidate.state_holder} can't take turns at {format_names(keeps_sites)}"
    return ""


def _find_site_reason(holder: _Demands, candidate: _Demands) -> str:
    """Return why a shared site can't do the work of both studies in alternation; empty if all can."""
    shared = holder.approvers & candidate.sites
    if shared and _has_residual(holder.state) and _has_residual(candidate.state):
        return "both compress sealed updates, and a site keeps one residual"

    if competing := shared & holder.budget_sites & candidate.budget_sites:
        return f"it could spend the privacy budget that that study needs at {format_names(competing)}"

    reporting = shared & candidate.servers.keys()
    mixing = [site for site in reporting if holder.servers[site] == candidate.servers[site] == "unnamed"]
    if mixing:
        return f"the program at {format_names(mixing)} names no study"

    unserved = [site for site in reporting & candidate.approvers if candidate.servers[site] == "none"]
    if unserved:
        return f"no program serves it at {format_names(unserved)}"
    return ""


def _min_left_s(state: StudyState) -> float:
    """Return the time that a study's remaining rounds take at their interval, or else at one round per second."""
    rounds = state.study.rounds
    if rounds.last is None:
        return math.inf
    return (rounds.last - state.trained_rounds) * max(rounds.interval_s, 1.0)
