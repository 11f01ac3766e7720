"""Builds this site's ``SiteWork``, and decides when the members get it."""

import math
from collections.abc import Callable, Collection

from msgspec import UNSET
from msgspec.structs import replace

from appliance.common.ids import Monotonic, NodeName, Round, StudyName
from appliance.common.timing import Backoff
from appliance.federation.rounds.actions import ParticipantAction, PrepareReport, SendWork
from appliance.federation.rounds.exchange_interfaces import REPLY_TIMEOUT_S, FinishedUpdate
from appliance.federation.rounds.participant import Participant
from appliance.federation.rounds.participation import RoundParticipation
from appliance.federation.rounds.site_scheduler import SiteScheduler
from appliance.federation.rounds.work_board import WorkBoard
from appliance.protocol.model_metadata import MAX_EPSILON
from appliance.protocol.site_work import MAX_REPORTED_STUDIES, SiteWork, StudyWork

LEADER_INTERVAL_S = 2.0
"""The interval at which reports are repeated to and from the leader, while a study can run."""
FOLLOWER_INTERVAL_S = 10.0
"""The same between two followers."""
MIN_ADVANCING_S = 0.5
"""A shorter job sends no message until it has finished."""


class WorkReporter:
    """Sends a report when it has news, and repeats it in case it was lost. Sans-I/O.

    Args:
        is_approval_inherited: returns whether only a former member with this name has approved a study.
    """

    def __init__(
        self,
        board: WorkBoard,
        scheduler: SiteScheduler,
        participant: Participant,
        is_approval_inherited: Callable[[StudyName], bool],
    ) -> None:
        self._board = board
        self._scheduler = scheduler
        self._participant = participant
        self._is_approval_inherited = is_approval_inherited
        self._ended_waits: dict[StudyName, RoundParticipation] = {}
        self._report_retries: dict[bytes, Backoff] = {}
        self._sent = SiteWork(next_round=0)
        self._sent_at: dict[NodeName, Monotonic] = {}

    def end_wait(self, round_: RoundParticipation) -> None:
        """Ask all members to postpone a round's deadline no further."""
        self._ended_waits[round_.study] = round_

    def repeat_to(self, members: Collection[NodeName]) -> None:
        """Send the next report to members that may lack it."""
        for member in members:
            self._sent_at.pop(member, None)

    def prepare_reports(self, now: Monotonic) -> list[ParticipantAction]:
        """Request the site reports that the finished updates lack."""
        actions: list[ParticipantAction] = []
        retries = {}
        for round_ in self._scheduler.own_rounds:
            update = self._participant.find_deliverable(round_.plan)
            if update is None or not _lacks_report(update, round_):
                continue

            retry = self._report_retries.get(update.update_id) or Backoff(initial_s=REPLY_TIMEOUT_S, max_s=30.0)
            retries[update.update_id] = retry
            if retry.is_due(now):
                retry.record_attempt(now)
                actions.append(PrepareReport(update_id=update.update_id, study=update.study))
        self._report_retries = retries
        return actions

    def build(self, next_round: Round, now: Monotonic) -> SiteWork:
        """Return the report on this site's work."""
        scheduler = self._scheduler
        own_rounds = scheduler.own_rounds
        self._ended_waits = {name: each for name, each in self._ended_waits.items() if name in self._board.rounds}

        studies = {}
        for round_ in self._board.active[:MAX_REPORTED_STUDIES]:
            head = round_.plan.head
            if head is None:
                continue

            default = StudyWork(after=head.round, amendment=round_.plan.study.amendment_digest)
            work = replace(default, ends_wait=self._ended_waits.get(round_.study) is round_)
            if round_ in own_rounds:
                work = self._describe(work, round_, now)
            elif self._is_approval_inherited(round_.study):
                work = replace(work, absence="approval")
            elif round_.plan.masked_sum is not None:  # nothing changes while the round's sum is unmasked
                work = self._sent_work(round_.study, default=work)
            if work != default:
                studies[round_.study] = work

        analysis = None if scheduler.analysis is None else scheduler.analysis.study
        report = SiteWork(next_round=next_round, studies=studies, analysis=analysis)
        stay = scheduler.stay
        job = scheduler.training
        if stay is None or (job is None and stay.study not in self._board.rounds):
            return report
        return replace(report, training=stay.study, is_loading=job is not None and job.is_loading, load_s=stay.load_s)

    def _sent_work(self, study: StudyName, default: StudyWork) -> StudyWork:
        sent = self._sent.studies.get(study, default)
        return sent if sent.after == default.after else default

    def _describe(self, work: StudyWork, round_: RoundParticipation, now: Monotonic) -> StudyWork:
        """Fill in the state of a round that needs this site's update."""
        plan = round_.plan
        participant = self._participant
        if participant.is_barred(plan.study):  # every leader then records that the study's guarantee is unknown
            return replace(work, absence="task", epsilon=MAX_EPSILON)

        update = participant.find_deliverable(plan)
        if update is not None and not _lacks_report(update, round_):
            return replace(
                work,
                state="finished",
                absence=participant.storage_absence(now) if participant.needs_base(plan) else None,
                epsilon=update.epsilon,
                report=update.report or UNSET,
                question=update.question or UNSET,
            )
        if participant.find_update(plan) is not None:
            return replace(work, absence=participant.storage_absence(now))

        if absence := self._scheduler.absence(plan, now):
            return replace(work, absence=absence)
        if now < round_.begins_at:
            return work

        job = self._scheduler.find_job(round_.study)
        if job is None:
            return self._describe_wait(work, round_)
        if not job.is_for(plan.study, plan.head):
            return work  # it is being stopped
        if job.is_loading:
            work = replace(work, state="queued")
        if job.is_advancing(now) and now >= job.started_at + MIN_ADVANCING_S:
            work = replace(work, is_advancing=True, percent=job.percent)
        return work

    def _describe_wait(self, work: StudyWork, round_: RoundParticipation) -> StudyWork:
        """Fill in the state of work that has no job yet."""
        if not self._waits_for_other_study(round_):
            return work

        history = self._scheduler.histories[round_.study]
        head = round_.plan.head
        if head is not None and not history.is_awaited(head.version):
            return replace(work, absence=history.failure)
        return replace(work, state="queued")

    def _waits_for_other_study(self, round_: RoundParticipation) -> bool:
        scheduler = self._scheduler
        if scheduler.job_in_slot(round_.plan) is not None:
            return True
        if not round_.plan.study.kind.has_model or round_.plan.base in scheduler.fetches:
            return False
        return scheduler.stay is not None and scheduler.stay.study != round_.study

    def send(
        self, report: SiteWork, peers: Collection[NodeName], leader: NodeName | None, now: Monotonic
    ) -> list[SendWork]:
        """Return the action that sends a report to the peers for which it is due."""
        if self._has_news(report):
            self._sent_at.clear()
            self._sent = report

        recipients = []
        for peer in peers:
            interval_s = math.inf
            if self._board.rounds:
                involves_leader = report.leader is not None or peer == leader
                interval_s = LEADER_INTERVAL_S if involves_leader else FOLLOWER_INTERVAL_S
            if peer not in self._sent_at or now >= self._sent_at[peer] + interval_s:
                self._sent_at[peer] = now
                recipients.append(peer)
        return [SendWork(to=frozenset(recipients), report=report)] if recipients else []

    def _has_news(self, report: SiteWork) -> bool:
        """Return whether the members can't infer a report from the one that they have, apart from its progress."""
        sent = self._sent
        if (report.leader is None) != (sent.leader is None):
            return True
        if _summarize_slots(report) != _summarize_slots(sent):
            return True

        for name in report.studies.keys() | sent.studies.keys():
            new = report.studies.get(name)
            old = sent.studies.get(name)
            if new is not None and old is not None:
                if replace(new, percent=None) != replace(old, percent=None):
                    return True
            elif new is not None or (old is not None and not self._is_outdated(name, old)):
                return True
        return False

    def _is_outdated(self, study: StudyName, work: StudyWork) -> bool:
        """Return whether each member will have dropped this work by itself, because its study has committed."""
        round_ = self._board.rounds.get(study)
        if round_ is None or round_.plan.head is None:
            return False
        return work.after != round_.plan.head.round and work.absence is None


def _lacks_report(update: FinishedUpdate, round_: RoundParticipation) -> bool:
    return round_.plan.study.privacy.shares_site_metrics and update.report is None


def _summarize_slots(report: SiteWork) -> tuple[object, ...]:
    return report.training, report.is_loading, report.load_s, report.analysis
