"""The next round of each study that can run, and each site's latest report of its work."""

import math
from collections.abc import Iterable

from appliance.common.ids import Monotonic, NodeName, StudyName
from appliance.federation.rounds.actions import LogMessage
from appliance.federation.rounds.participation import RoundParticipation
from appliance.federation.rounds.round_deadlines import extend_deadline
from appliance.federation.rounds.round_members import RoundMembers
from appliance.federation.rounds.site_jobs import max_occupation_s
from appliance.federation.rounds.study_conflicts import (
    Conflict,
    Demands,
    FindTaskTraits,
    find_conflicts,
    find_demands,
)
from appliance.federation.studies.round_plan import RoundPlan
from appliance.federation.studies.runnable import is_runnable
from appliance.federation.studies.state import StudyState
from appliance.federation.studies.state_machine import Studies
from appliance.protocol.messages import RoundAnnouncement, SitePrograms
from appliance.protocol.model_metadata import TRAINING_ROUND
from appliance.protocol.site_work import MAX_REPORTED_STUDIES, SiteWork


class WorkBoard:
    """Every node keeps one: to choose its own work, to judge the leader, and in case it is elected. Sans-I/O.

    Attributes:
        rounds: the next round of each runnable study, and of a study whose sum is committed, in the order of starts.
        conflicts: those of these studies that wait for another to end.
        reports: each member's latest report, including this node's.
        programs: each site's latest report of its programs. The node keeps it up to date.
    """

    def __init__(self, membership: RoundMembers, task_traits: FindTaskTraits, now: Monotonic) -> None:
        self.membership = membership
        self._task_traits = task_traits
        self.rounds: dict[StudyName, RoundParticipation] = {}
        self.conflicts: dict[StudyName, Conflict] = {}
        self.reports: dict[NodeName, SiteWork] = {}
        self.programs: dict[NodeName, SitePrograms] = {}
        self._states: dict[StudyName, StudyState] = {}
        self._suspended: list[StudyState] = []
        """The open studies that may have trained, but now lack an approval or an agreement."""
        self._observed_at = now

    @property
    def active(self) -> list[RoundParticipation]:
        """The rounds of the studies that wait for no other study."""
        return [round_ for name, round_ in self.rounds.items() if name not in self.conflicts]

    def follow(self, studies: Studies, now: Monotonic) -> None:
        """Update the rounds after the studies or the members have changed."""
        sites = self.membership.sites
        self.reports = {member: report for member, report in self.reports.items() if member in sites}

        states = {}
        if not studies.awaits_upgrade:
            states = {state.study.name: state for state in studies.unfinished() if is_runnable(studies, state, sites)}
            if studies.masked_sum is not None:  # it must end its round, even if its study was paused or stopped
                states[studies.masked_sum.study] = studies.by_name[studies.masked_sum.study]

        self.rounds = {
            name: self._follow_study(state, studies.build_plan(state), now) for name, state in states.items()
        }
        self._states = states
        begun = [state for state in studies.unfinished() if state.state == "open" and _may_have_trained(state)]
        self._suspended = [state for state in begun if state.study.name not in states]
        for round_ in self.rounds.values():
            others = [state.study for state in studies.unfinished() if state.study.name != round_.study]
            round_.max_queued_s = max(round_.max_queued_s, sum(map(max_occupation_s, others)))
        self._find_conflicts()

    def _follow_study(self, state: StudyState, plan: RoundPlan, now: Monotonic) -> RoundParticipation:
        name = state.study.name
        previous = self.rounds.get(name)
        if previous is not None and self._states[name].started_at != state.started_at:
            previous = None
        if previous is not None and previous.plan.head == plan.head and previous.plan.study.digest == state.digest:
            previous.plan = plan
            return previous

        round_ = RoundParticipation(plan=plan, created_at=now, begins_at=_find_beginning(plan, previous, now))
        for member, report in self.reports.items():
            round_.record(member, report, now)
        return round_

    def on_report(self, member: NodeName, report: SiteWork, now: Monotonic) -> list[LogMessage]:
        """Record a member's report. Those of learners are ignored."""
        if member not in self.membership.members:
            return []

        self.reports[member] = report
        messages = []
        for round_ in self.rounds.values():
            was_ended = round_.ended_by is not None
            round_.record(member, report, now)
            if round_.ended_by is not None and not was_ended:
                text = f"{round_.plan.name} of {round_.study} closes at its deadline: an operator at {member}"
                messages.append(LogMessage(level="warning", text=f"{text} ended the wait"))
        return messages

    def end_intervals(self, now: Monotonic) -> None:
        """Let every round begin now. A new leader does this, so that a failover is followed by a model at once."""
        for round_ in self.rounds.values():
            if round_.begins_at > now:
                round_.begins_at = now
                round_.deadline = Monotonic(now + round_.plan.study.rounds.deadline_s)

    def intervals_left_s(self, now: Monotonic) -> dict[StudyName, float]:
        """Return ``LeaderState.begins_in_s``."""
        waiting = [round_ for round_ in self.active if round_.begins_at > now]
        return {round_.study: round_.begins_at - now for round_ in waiting[:MAX_REPORTED_STUDIES]}

    def adopt_intervals(self, report: SiteWork, received_at: Monotonic) -> None:
        """Let the rounds begin when they do at the leader, which sent this report. A restart forgets them."""
        if report.leader is None:
            return

        for round_ in self.active:
            head = round_.plan.head
            if head is None or report.next_round <= head.round:
                continue
            left_s = report.leader.begins_in_s.get(round_.study, 0.0)
            if not left_s and round_.begins_at <= received_at:
                continue

            study = round_.plan.study
            round_.begins_at = Monotonic(min(received_at + left_s, round_.created_at + study.interval_s))
            round_.deadline = Monotonic(round_.begins_at + study.rounds.deadline_s)

    def adopt_unresponsive(self, announcement: RoundAnnouncement) -> None:
        """Record the finished sites that send no masked update, which only the leader can see."""
        round_ = self.rounds.get(announcement.study)
        if round_ is not None and round_.round == announcement.round:
            late = {site for site, absence in announcement.absent.items() if absence == "late"}
            round_.exchange.unresponsive = late & round_.finished

    def observe(self, exchanging: StudyName | None, now: Monotonic) -> list[RoundParticipation]:
        """Run the rounds' clocks, and return the rounds that have just reached their deadline below the quorum.

        Args:
            exchanging: the study whose round is open; None if none is.
        """
        elapsed_s = now - self._observed_at
        self._observed_at = now
        self.membership.now = now
        self._find_conflicts()

        missed = []
        for name, round_ in self.rounds.items():
            if name in self.conflicts or now < round_.begins_at:
                round_.begins_at = max(round_.begins_at, now)
                round_.postpone(round_.begins_at + round_.plan.study.rounds.deadline_s)
                round_.due_since = None
                continue

            extend_deadline(round_, self.membership, elapsed_s, now)
            if name == exchanging:
                round_.was_opened = True
            elif round_.due_since is not None and not round_.was_opened and round_.finished:
                self._wait_for_exchange(round_, elapsed_s)

            if not self.membership.is_due(round_):
                round_.due_since = None
            elif round_.due_since is None:
                round_.due_since = now

            if round_.due_since is None and now >= round_.deadline and name != exchanging:
                round_.on_deadline_missed(now)
                missed.append(round_)
        return missed

    def _wait_for_exchange(self, round_: RoundParticipation, elapsed_s: float) -> None:
        """Keep the time that is left for a round's exchange while other studies have theirs."""
        if not self.membership.ends_without_evaluation(round_):
            round_.postpone(round_.deadline + elapsed_s)

    def _find_conflicts(self) -> None:
        self.conflicts = {}
        states = [*self._states.values(), *self._suspended]
        if len(states) < 2:
            return

        # A site whose programs are unknown may have a budget, but spends none of it while it is offline.
        programs = dict.fromkeys(self.membership.offline_members(), SitePrograms())
        programs.update(self.programs)
        demands = []
        for state in states:
            demands.append(find_demands(state, self._task_traits(state.study.task), self.membership.sites, programs))

        for name, conflict in find_conflicts(demands, self._holds_sites).items():
            if name in self.rounds and self.rounds[name].plan.masked_sum is None:
                self.conflicts[name] = conflict

    def _holds_sites(self, demands: Demands) -> bool:
        """Return whether a study can advance, or would lose its state or its budget to a study that overtook it."""
        state = demands.state
        round_ = self.rounds.get(state.study.name)
        if round_ is None:
            return demands.has_state_in_memory or bool(demands.budget_sites)
        if not self.is_blocked(round_):
            return True

        if not state.trained_rounds and not self._has_begun_training(round_):
            return False
        if demands.has_state_in_memory:
            return True

        # Without a budget left, a trained private script is about to be stopped. Any other study needs its operators.
        ends_by_itself = state.study.is_private_script and state.trained_rounds > 0
        return bool(demands.budget_sites) and (ends_by_itself or not self._lacks_budget(round_))

    def _lacks_budget(self, round_: RoundParticipation) -> bool:
        """Return whether a round needs a site whose privacy budget is spent."""
        spent = {site for site, absence in round_.absent.items() if absence == "privacy"}
        if not spent:
            return False
        others = self.membership.recorded_sites(round_.plan) - spent
        return not self.membership.can_close_with(round_, others)

    def _has_begun_training(self, round_: RoundParticipation) -> bool:
        """Return whether a site is training for a round, or has finished it."""
        if round_.plan.kind != TRAINING_ROUND:
            return False
        reports = (self.reports[site] for site in self.membership.available(round_) if site in self.reports)
        return bool(round_.finished) or any(report.training == round_.study for report in reports)

    def is_blocked(self, round_: RoundParticipation) -> bool:
        """Return whether a round can't close, because sites are missing for another reason than their hours."""
        return round_.needs_updates and self.membership.lacks_sites(round_)

    def select(self, candidates: Iterable[RoundParticipation], now: Monotonic) -> RoundParticipation | None:
        """Return the round of ``candidates`` that has been due longest, and may open; None if there is none."""
        due = [each for each in candidates if each.due_since is not None and self.may_open(each, now)]
        return min(due, key=lambda each: (each.exchange.deferred_until, each.due_since or math.inf), default=None)

    def may_open(self, round_: RoundParticipation, now: Monotonic) -> bool:
        """Return False while a round whose exchange has failed or stalled leaves the time to other studies."""
        if not round_.exchange.failures.is_due(now):
            return False
        if now >= round_.exchange.deferred_until:
            return True
        others = (other for other in self.active if other is not round_)
        return all(self.is_blocked(other) for other in others)


def _may_have_trained(state: StudyState) -> bool:
    if state.lineage.head is None:
        return False
    return state.trained_rounds > 0 or state.next_round_kind == TRAINING_ROUND


def _find_beginning(plan: RoundPlan, previous: RoundParticipation | None, now: Monotonic) -> Monotonic:
    """Return when a round begins. The interval applies only between two training rounds or two sums."""
    if previous is None or previous.plan.head is None or previous.plan.kind != plan.kind:
        return now
    if previous.begins_at > now:  # a rollback has replaced that round
        return previous.begins_at
    return Monotonic(max(now, previous.begins_at + plan.study.interval_s))
