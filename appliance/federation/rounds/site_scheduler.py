"""Chooses this site's next work from the committed studies. No round needs to be open for it."""

import math
from collections import defaultdict
from collections.abc import Callable
from collections.abc import Set as AbstractSet
from dataclasses import dataclass

from appliance.common.absence_reasons import Absence
from appliance.common.ids import Digest, Monotonic, NodeName, Round, StudyName
from appliance.common.timing import Backoff, TransferActivity
from appliance.federation.rounds.actions import (
    FetchModel,
    Interruption,
    InterruptTraining,
    LogMessage,
    ParticipantAction,
    Train,
)
from appliance.federation.rounds.exchange_interfaces import REPLY_TIMEOUT_S
from appliance.federation.rounds.participant import Participant
from appliance.federation.rounds.participant_state import OutsideTrainingHours
from appliance.federation.rounds.participation import RoundParticipation
from appliance.federation.rounds.site_jobs import MAX_LOAD_S, STAY_TO_LOAD_RATIO, Job, JobHistory
from appliance.federation.rounds.stepless_rounds import SteplessRounds
from appliance.federation.rounds.work_board import WorkBoard
from appliance.federation.studies.round_plan import RoundPlan
from appliance.federation.studies.state_machine import Studies


@dataclass(slots=True)
class Stay:
    """The site's consecutive training jobs for one study.

    Attributes:
        first_round: the round of the study's latest entry when the first job started.
        load_s: the time that changing to the study has taken; 0 if the site had trained no other.
        committed_at: when the study first committed after that. It is the same at all of its sites.
        idle_since: when the latest job ended.
    """

    study: StudyName
    first_round: Round
    load_s: float = 0.0
    committed_at: float = math.inf
    idle_since: float = -math.inf


class SiteScheduler:
    """Runs one training and one analysis at a time. Sans-I/O: the caller executes the returned actions.

    Attributes:
        training, analysis: the running jobs.
        stay: None until the site has trained.
        outside_hours: set outside the training hours.
        trainer_absence: the reason why this site's trainer can't work; None if it can.
        unserved_studies: the studies whose work no program would take. The node keeps the set up to date.
        unready_studies: the studies whose work is known to fail at this site. The node keeps the set up to date.

    Args:
        stored: the digests of the models that are durable on this node. The caller keeps the set up to date.
        is_excluded: returns whether this site takes no part in a study's rounds.
    """

    def __init__(
        self,
        node: NodeName,
        board: WorkBoard,
        participant: Participant,
        stored: AbstractSet[Digest],
        *,
        transfer: TransferActivity,
        is_excluded: Callable[[StudyName], bool],
    ) -> None:
        self._node = node
        self._board = board
        self._participant = participant
        self._stored = stored
        self._transfer = transfer
        self._is_excluded = is_excluded

        self.training: Job | None = None
        self.analysis: Job | None = None
        self.stay: Stay | None = None
        self.stepless = SteplessRounds()
        self.histories = defaultdict[StudyName, JobHistory](JobHistory)
        self.fetches: dict[Digest, Backoff] = {}
        """The backoff of the requests for each missing base model."""

        self.outside_hours: OutsideTrainingHours | None = None
        self.trainer_absence: Absence | None = None
        self.unserved_studies: AbstractSet[StudyName] = frozenset()
        self.unready_studies: AbstractSet[StudyName] = frozenset()

    @property
    def jobs(self) -> list[Job]:
        return [job for job in (self.training, self.analysis) if job is not None]

    def find_job(self, study: StudyName) -> Job | None:
        return next((job for job in self.jobs if job.study == study), None)

    def job_in_slot(self, plan: RoundPlan) -> Job | None:
        """Return the job in the slot that a plan's work needs; None if that slot is free."""
        return self.training if plan.study.kind.has_model else self.analysis

    @property
    def own_rounds(self) -> list[RoundParticipation]:
        """The rounds that need this site's update."""
        return [each for each in self._board.active if each.needs_updates and not self._is_excluded(each.study)]

    def absence(self, plan: RoundPlan, now: Monotonic) -> Absence | None:
        """Return why this site can't do the work of a round now; None if it can, or is doing it."""
        name = plan.study.name
        history = self.histories[name]
        if self.find_job(name) is not None:
            return None
        if self.outside_hours is not None:
            return "hours"
        if self.trainer_absence is not None:
            return self.trainer_absence
        if name in self.unserved_studies:
            return "trainer"
        if name in self.unready_studies:
            return "task"
        if self.stepless.is_absent(plan):
            return "no-step"
        if storage_absence := self._participant.storage_absence(now):
            return storage_absence
        if plan.base in self._stored and not history.retry.is_due(now):
            return history.failure
        if now < history.deferred_until and self._has_other_work(plan):
            return "late"
        return None

    def _has_other_work(self, plan: RoundPlan) -> bool:
        """Return whether another study that can advance needs the same slot."""
        for other in self.own_rounds:
            shares_slot = other.plan.study.kind.has_model == plan.study.kind.has_model
            if other.study != plan.study.name and shares_slot and not self._board.is_blocked(other):
                return True
        return False

    # --- events -------------------------------------------------------------------------------------------------------

    def on_progress(
        self, study: StudyName, advances: int, fraction_done: float, now: Monotonic, *, has_begun: bool
    ) -> None:
        """Record the progress of a study's job. Only the changes of ``advances`` have a meaning."""
        job = self.find_job(study)
        if job is None:
            return

        if advances != job.advances:
            job.advances = advances
            job.advanced_at = now
        job.fraction_done = fraction_done
        if has_begun:
            self._on_begun(job, now)

    def _on_begun(self, job: Job, now: Monotonic) -> None:
        if job.is_loading and self.stay is not None:
            self.stay.load_s = now - job.started_at
        job.has_begun = True

    def on_finished(self, study: StudyName, now: Monotonic) -> None:
        """Record that a study's job has stored its update."""
        if job := self.find_job(study):
            self._on_begun(job, now)
        self.histories.pop(study, None)
        self.on_stopped(study, now)

    def on_failed(self, study: StudyName, absence: Absence, now: Monotonic) -> None:
        """Schedule a retry after a failure to train or to store the update."""
        job = self.find_job(study)
        history = self.histories[study]
        self.on_stopped(study, now)

        if absence == "no-step" and job is not None:
            self.stepless.record(job.plan, now)
            history.retry.reset()  # the next round must not close without an attempt of this site
        else:
            history.failure = absence
            history.retry.record_attempt(now)
            if job is not None and job.plan.head is not None:
                history.failed_version = job.plan.head.version
                history.settings = job.plan.study.digest

    def on_stopped(self, study: StudyName, now: Monotonic) -> None:
        """Free the slot of a study's job."""
        if self.analysis is not None and self.analysis.study == study:
            self.analysis = None
        elif self.training is not None and self.training.study == study:
            self.training = None
            if self.stay is not None:
                self.stay.idle_since = now

    def on_hours_changed(self, outside_hours: OutsideTrainingHours | None) -> list[LogMessage]:
        """Handle the start or end of the training hours. ``outside_hours`` is None while training is allowed."""
        was_outside_hours = self.outside_hours is not None
        self.outside_hours = outside_hours
        if outside_hours is None and was_outside_hours:
            return [LogMessage(level="info", text="the training hours have begun")]
        if outside_hours is not None and not was_outside_hours:
            return [LogMessage(level="info", text=f"no training before {outside_hours.next_start}")]
        return []

    # --- scheduling ---------------------------------------------------------------------------------------------------

    def advance(self, studies: Studies, now: Monotonic, *, may_start: bool) -> list[ParticipantAction]:
        """Interrupt the jobs that must end, and fill the free slots.

        Args:
            may_start: whether this node's log is known to be current. A stale one may lack a pause, or the record of
                spending that a restored privacy ledger has lost.
        """
        self._forget_obsolete(studies, now)
        rounds = []
        if may_start:
            rounds = [each for each in self.own_rounds if self._participant.find_update(each.plan) is None]
        able = [each for each in rounds if self.absence(each.plan, now) is None]
        startable = [each for each in able if each.plan.base in self._stored and now >= each.begins_at]

        actions: list[ParticipantAction] = []
        for job in self.jobs:
            actions += self._interrupt(job, studies, startable, now)
        if may_start:
            actions += self._fetch_bases(now)

        analyses = [each for each in startable if not each.plan.study.kind.has_model]
        if self.analysis is None and analyses:
            plan = min(analyses, key=_last_round).plan
            self.analysis = Job(plan=plan, started_at=now)
            actions.append(_train(plan))

        trainings = [each for each in startable if each.plan.study.kind.has_model]
        if self.training is None and (chosen := self._choose_training(trainings, now)):
            self._start_training(chosen, now)
            actions.append(_train(chosen.plan))
        return actions

    def _forget_obsolete(self, studies: Studies, now: Monotonic) -> None:
        """Forget the failures whose cause may be gone, and note when the study of the stay has committed."""
        for name in list(self.histories):
            state = studies.by_name.get(name)
            is_running = state is not None and state.state == "open" and state.lineage.head is not None
            is_amended = state is not None and self.histories[name].settings not in (None, state.digest)
            if not is_running or is_amended or name in self.unready_studies:
                del self.histories[name]

        stay = self.stay
        if stay is not None and stay.study in self._board.rounds:
            if _last_round(self._board.rounds[stay.study]) > stay.first_round:
                stay.committed_at = min(stay.committed_at, now)

    def _interrupt(
        self, job: Job, studies: Studies, startable: list[RoundParticipation], now: Monotonic
    ) -> list[ParticipantAction]:
        """Return, once, the action that interrupts a job. A more urgent interruption may follow a milder one."""
        interruption = self._find_interruption(job, studies)
        messages = []
        is_awaited = any(self.job_in_slot(each.plan) is job and each.study != job.study for each in startable)
        history = self.histories[job.study]
        is_running = max(interruption or 0, job.interruption or 0) < Interruption.PAUSE
        if is_running and is_awaited and history.has_stalled(job, now):
            history.on_stalled(job, now)
            interruption = Interruption.PAUSE
            text = f"{job.plan.name} of {job.study} does not advance here, so other studies' work comes first"
            messages.append(LogMessage(level="warning", text=text))

        if interruption is None or interruption <= (job.interruption or 0):
            return []
        job.interruption = interruption
        return [*messages, InterruptTraining(study=job.study, interruption=interruption)]

    def _find_interruption(self, job: Job, studies: Studies) -> Interruption | None:
        state = studies.by_name.get(job.study)
        if state is None or state.state == "finished" or not job.is_for(state.study, state.lineage.head):
            return Interruption.STOP
        if not state.approvals.get(self._node):
            return Interruption.STOP
        if self.outside_hours is not None or job.study in self.unserved_studies:
            return Interruption.PAUSE
        if state.study.is_trial and (state.state == "paused" or job.study in self._board.conflicts):
            return Interruption.PAUSE
        if state.state == "paused":
            return Interruption.PAUSE_IF_RESUMABLE
        return None

    def _fetch_bases(self, now: Monotonic) -> list[FetchModel]:
        """Request the missing base models of this site's rounds, unless its disk has recently failed."""
        missing = {each.plan.base: each.study for each in self.own_rounds if each.plan.base not in self._stored}
        self.fetches = {base: backoff for base, backoff in self.fetches.items() if base in missing}
        if self._participant.storage_absence(now):
            return []

        requests = []
        for base, study in missing.items():
            self.histories[study].retry.reset()  # training may have failed for lack of this model
            if base not in self.fetches:
                self.fetches[base] = Backoff(initial_s=REPLY_TIMEOUT_S, max_s=30.0, transfer=self._transfer)
            if self.fetches[base].is_due(now) and not self._participant.is_storing(base):
                self.fetches[base].record_attempt(now)
                requests.append(FetchModel(base))
        return requests

    def _choose_training(self, startable: list[RoundParticipation], now: Monotonic) -> RoundParticipation | None:
        """Return the round to train: that of the loaded study during its stay, and else the one that waited longest."""
        stay = self.stay
        if stay is None:
            return min(startable, key=self._rank_first_training, default=None)

        own = next((each for each in startable if each.study == stay.study), None)
        other = min((each for each in startable if each is not own), key=_last_round, default=None)
        if other is None:
            return own

        load_s = self._longest_load_s(stay, other)
        if now >= stay.committed_at + STAY_TO_LOAD_RATIO * load_s:
            return other
        if own is not None:
            return own

        # The site that has started the study is idle while the others still load it.
        head_start_s = load_s - stay.load_s
        until = stay.idle_since + head_start_s + load_s
        return None if self._may_continue(stay, until=until, now=now) else other

    def _rank_first_training(self, round_: RoundParticipation) -> tuple[int, Round]:
        """Return a round's sort key after a restart. Joining the study that other sites train spares them a change."""
        training_sites = sum(report.training == round_.study for report in self._board.reports.values())
        return -training_sites, _last_round(round_)

    def _longest_load_s(self, stay: Stay, other: RoundParticipation) -> float:
        """Return how long the sites of both studies need to load. They agree on it, so they change studies together."""
        load_s = stay.load_s
        for site in self._board.membership.available(other):
            report = self._board.reports.get(site)
            if report is not None and report.training == stay.study:
                load_s = max(load_s, MAX_LOAD_S if report.is_loading else report.load_s)
        return min(load_s, MAX_LOAD_S)

    def _may_continue(self, stay: Stay, *, until: float, now: Monotonic) -> bool:
        """Return whether the loaded study may have more work by then. Waiting longer would cost more than loading."""
        round_ = self._board.rounds.get(stay.study)
        if round_ is None or stay.study in self._board.conflicts or self._board.is_blocked(round_):
            return False
        return self._node not in round_.absent and max(now, round_.begins_at) < until

    def _start_training(self, round_: RoundParticipation, now: Monotonic) -> None:
        is_switch = self.stay is not None and self.stay.study != round_.study
        if self.stay is None or is_switch:
            self.stay = Stay(study=round_.study, first_round=_last_round(round_))
        self.training = Job(plan=round_.plan, started_at=now, is_switch=is_switch)


def _last_round(round_: RoundParticipation) -> Round:
    """Return the round of the study's latest entry."""
    head = round_.plan.head
    return -1 if head is None else head.round


def _train(plan: RoundPlan) -> Train:
    return Train(round=plan.round, base=plan.base, study=plan.study.name, kind=plan.kind)
