"""The participant's state machine: fetch the base model, train, submit, await the commit (paper: S1 to S4)."""

from collections.abc import Mapping
from collections.abc import Set as AbstractSet

from appliance.common.absence import Absence
from appliance.common.ids import Digest, Monotonic, Round, StudyName, short
from appliance.common.model_metadata import GlobalModel
from appliance.common.settings import ExchangeName
from appliance.common.study import Study
from appliance.protocol.messages import (
    LeaderKeyAnnouncement,
    ModelProposal,
    ModelStoredAck,
    Participation,
    RoundAnnouncement,
)
from appliance.rounds.actions import (
    DiscardUpdate,
    FetchModel,
    LogMessage,
    ParticipantAction,
    SendToLeader,
    StoreProposed,
    WaitReason,
)
from appliance.rounds.exchange import ANSWER_S, FinishedUpdate, OpenRound, SubmitterEvent, UpdateSubmitter
from appliance.rounds.participant_state import FAILURE_RETRY_S, ActiveTraining, OutsideTrainingHours, ParticipantPhase
from appliance.rounds.timing import Backoff, TransferTimeEstimate

_GIVING = {
    ParticipantPhase.TOKENLESS,
    ParticipantPhase.FINISHED,
    ParticipantPhase.DELIVERING,
    ParticipantPhase.SUMMED,
    ParticipantPhase.DELIVERED,
    ParticipantPhase.REFUSED,
}
"""The phases of a participant whose update is finished."""


class Participant:
    """Takes part in rounds on behalf of one site. Sans-I/O: it consumes events and returns actions.

    Any message may be duplicated or lost. Requests are retried with exponential backoff, and the pending update is
    retained, until the round is committed or replaced (invariant 5).
    """

    def __init__(
        self,
        kept: FinishedUpdate | None,
        stored: AbstractSet[Digest],
        now: Monotonic,
        *,
        transfer: TransferTimeEstimate | None = None,
        givings: Mapping[ExchangeName, UpdateSubmitter],
    ) -> None:
        """Start from the state on disk: the pending update, if any, and the stored models.

        Args:
            stored: the digests of the models that are durable on this node. The caller keeps the set up to date.
            transfer: extends timeouts, so that a model that may still be in transit is not requested again.
            submitters: the ``UpdateSubmitter`` of each exchange.
        """
        self._givings = givings
        self._giving = givings["sealed"]
        self._kept = kept
        self._study: StudyName = ""
        self._stored = stored
        self._committed_round: Round = -1
        self.announcement: LeaderKeyAnnouncement | None = None
        """The current leader's key; None while it is unknown."""
        self._opening: RoundAnnouncement | None = None
        self._deadline = now
        self._proposed: ModelProposal | None = None
        self._has_body = False
        self._said: tuple[Absence | None] | None = None
        """The ``absence`` last reported to the leader, as a 1-tuple; None if a report is due."""
        self._failure: Absence = "task"
        self.excluded = ""
        """The reason why this node is excluded from the current study; empty if it takes part."""
        self._training = ActiveTraining()
        self._storing_retry = Backoff(first_s=FAILURE_RETRY_S, most_s=60.0)
        self._fetch = Backoff(first_s=ANSWER_S, most_s=30.0, transfer=transfer)
        self._fetching: Digest | None = None
        self._storing: Digest | None = None
        self._step = ParticipantPhase.NO_LEADER
        self._since = now
        self._calculated: Digest | None = None
        self._actions: list[ParticipantAction] = []

    @property
    def step(self) -> ParticipantPhase:
        return self._step

    @property
    def kept(self) -> FinishedUpdate | None:
        """The finished update that is retained until its round is committed."""
        return self._kept

    @property
    def opening(self) -> RoundAnnouncement | None:
        """The latest announcement of the open round."""
        return self._opening

    @property
    def waiting(self) -> WaitReason:
        """The condition that the participant is waiting for."""
        reason, until = self._step.value, None
        if self._step is ParticipantPhase.TRAINING and self._training.what:
            reason = f"training for round {self._training.what[0]}"
        elif self._step is ParticipantPhase.FETCHING and self._fetching:
            reason, until = f"waiting for model {short(self._fetching)} from the leader", self._fetch.at
        elif self._step in _GIVING and (open_round := self._open_round) is not None:
            reason, until = self._giving.waiting(self._step, open_round)
        elif self._step is ParticipantPhase.EXCLUDED:
            reason = f"{reason}: {self.excluded}"
        elif self._step is ParticipantPhase.FAILED:
            until = max(self._training.retry.at, self._storing_retry.at)
        elif self._step is ParticipantPhase.CLOSED and self._training.closed:
            closed = self._training.closed
            reason, until = f"waiting for the training hours (next: {closed.opens})", closed.until
        return WaitReason(reason, self._since, until)

    @property
    def absence(self) -> Absence | None:
        """The reason why the leader should not expect an update from this node; None if it should.

        A rejected update is never reported here, because that would reveal its sender to the leader.
        """
        reasons: dict[ParticipantPhase, Absence | None] = {
            ParticipantPhase.UNTENDED: self._training.missing,
            ParticipantPhase.FAILED: self._failure,
            ParticipantPhase.CLOSED: "hours",
            ParticipantPhase.EXCLUDED: "approval",
        }
        return reasons.get(self._step)

    def exclude(self, reason: str) -> None:
        """Exclude this node from training in the current study. It still stores committed models.

        An empty reason lifts the exclusion.
        """
        self.excluded = reason

    def learn(self, study: Study) -> None:
        """Set the study to which the open round belongs, and select its exchange."""
        self._giving = self._givings[study.privacy.exchange]
        self._giving.learn(study)

    def leader_changed(self, now: Monotonic) -> list[ParticipantAction]:
        """Discard the previous leader's announcements after a leader change or loss. Training continues."""
        self.announcement = self._opening = self._proposed = None
        self._giving.reset()
        self._said = None
        return self._advance(now)

    def announced(self, announcement: LeaderKeyAnnouncement, now: Monotonic) -> list[ParticipantAction]:
        """Handle the current leader's key announcement. The caller has verified its signature, name and term."""
        self.announcement = announcement
        return self._advance(now)

    def opened(self, opening: RoundAnnouncement, now: Monotonic) -> list[ParticipantAction]:
        """Handle the current leader's announcement of the open round."""
        if opening.round > self._committed_round:
            if opening.study != self._study:
                self._study = opening.study
                self._training.retry.reset()  # earlier failures belong to another study's task
            self._opening = opening
            self._said = None  # reply to every announcement: the leader takes silence for a mesh failure
            self._deadline = Monotonic(now + opening.deadline_s)
        return self._advance(now)

    def proposed(self, proposed: ModelProposal, now: Monotonic, *, with_body: bool) -> list[ParticipantAction]:
        """Handle the leader's request to store a proposed model durably (invariant 3)."""
        if problem := self._problem_with(proposed):
            self._actions.append(LogMessage("error", problem))
            return self._advance(now)
        self._proposed = proposed
        self._has_body = with_body
        if proposed.digest in self._stored:
            self._answer_stored(proposed)
        elif with_body and (self._giving.reads_bodies or proposed.kind == "sum"):
            self._store(proposed.digest)
        else:
            self._fetch_model(proposed.digest)
            if (with_body and self._step is ParticipantPhase.DELIVERING) or proposed.kind == "opened":
                # The receipt with the round key often arrives just after the proposal, or this node is about to compute
                # the model itself. Delay the fetch briefly.
                self._fetch.put_off(Monotonic(now + ANSWER_S))
        return self._advance(now)

    def _problem_with(self, proposed: ModelProposal) -> str:
        """Return the reason not to acknowledge a proposal; empty if it is acceptable.

        With secure aggregation each node computes the model itself, so a Byzantine leader gets no quorum for another.
        """
        is_summed = self._opening is not None and self._opening.sealed is None
        is_other = proposed.kind == "opened" and self._calculated not in {None, proposed.digest}
        if is_other or (proposed.kind == "model" and is_summed):
            return f"{proposed.leader} proposes a model for round {proposed.round} that differs from the unmasked sum"
        return ""

    def calculated(self, digest: Digest, now: Monotonic) -> list[ParticipantAction]:
        """Record the model that this node computed by unmasking the round's sum."""
        self._calculated = digest
        return self._advance(now)

    def proposed_unreadable(self, digest: Digest, now: Monotonic) -> list[ParticipantAction]:
        """Fetch a proposed model by digest, because the attached body could not be decrypted or stored."""
        self._stores_no_more(digest)
        if self._proposed is not None and self._proposed.digest == digest:
            self._fetch_model(digest)
        return self._advance(now)

    def model_stored(self, digest: Digest, now: Monotonic) -> list[ParticipantAction]:
        """Record that a model is durable on this node, and acknowledge it if it is the proposed one."""
        self._stores_no_more(digest)
        self._storing_retry.reset()
        if self._fetching == digest:
            self._fetching = None
            self._training.retry.reset()  # training may have failed for lack of this model
        if self._proposed is not None and self._proposed.digest == digest:
            self._answer_stored(self._proposed)
        return self._advance(now)

    def storing_failed(self, why: Absence, now: Monotonic) -> list[ParticipantAction]:
        """Handle a failure to store a model. This node can't train until a retry succeeds."""
        self._fetching = None
        self._failure = why
        self._storing_retry.schedule(now)
        return self._advance(now)

    def trained(self, kept: FinishedUpdate, now: Monotonic) -> list[ParticipantAction]:
        """Handle the completion of training. The update is already durable."""
        self._kept = kept
        self._training.end()
        self._training.retry.reset()
        if kept.round <= self._committed_round:
            self._forget(kept, b"")
        return self._advance(now)

    def update_lost(self, update_id: bytes, reason: str, now: Monotonic) -> list[ParticipantAction]:
        """Retrain after the pending update has become unreadable, since no other node has a copy."""
        kept = self._kept
        if kept is not None and kept.update_id == update_id:
            self._kept = None
            self._giving.reset()
            text = f"the pending update for round {kept.round} is lost; training it again: {reason}"
            self._actions.append(LogMessage("warning", text))
        return self._advance(now)

    def training_failed(self, reason: str, why: Absence, now: Monotonic) -> list[ParticipantAction]:
        """Schedule a retry after a failure to train or to store the update.

        ``reason`` may quote training data, and stays on this node. Other nodes only learn ``absence``.
        """
        self._training.end()
        self._failure = why
        self._training.retry.schedule(now)
        wait = self._training.retry.at - now
        self._actions.append(LogMessage("debug", f"training failed: {reason}; retrying in {wait:.0f} s"))
        return self._advance(now)

    def training_stopped(self, now: Monotonic) -> list[ParticipantAction]:
        """Handle the completion of ``StopTraining`` or ``PauseTraining``."""
        self._training.end()
        return self._advance(now)

    def hours_changed(self, closed: OutsideTrainingHours | None, now: Monotonic) -> list[ParticipantAction]:
        """Handle the start or end of the training hours. ``outside_hours`` is None while training is allowed."""
        if (closed is None) is not (self._training.closed is None):
            text = "the training hours have begun" if closed is None else f"no training before {closed.opens}"
            self._actions.append(LogMessage("info", text))
        self._training.closed = closed
        return self._advance(now)

    def trainer_changed(self, missing: Absence | None, now: Monotonic) -> list[ParticipantAction]:
        """Update the trainer's availability. ``absence`` is None if it can train."""
        self._training.missing = missing
        return self._advance(now)

    def take(self, event: SubmitterEvent, now: Monotonic) -> list[ParticipantAction]:
        """Pass an event to the open round's submitter."""
        could_read = self._giving.reads_bodies
        self._actions += self._giving.take(event, self._kept)
        proposed = self._proposed
        is_waiting = proposed is not None and self._has_body and proposed.digest not in self._stored
        if proposed is not None and is_waiting and self._giving.reads_bodies and not could_read:
            self._store(proposed.digest)  # the body arrived before the key that decrypts it
        return self._advance(now)

    def committed(self, model: GlobalModel, now: Monotonic) -> list[ParticipantAction]:
        """Handle the commit of a global model or a final evaluation."""
        return self.round_over(model.round, model.key_id, now)

    def round_over(self, round_: Round, key_id: bytes, now: Monotonic) -> list[ParticipantAction]:
        """Discard the state of this round and of all earlier ones.

        ``key_id`` identifies the leader key under which updates were aggregated; empty if none were, or if unknown.
        """
        self._committed_round = round_
        self._calculated = None
        if self._kept is not None and self._kept.round <= round_:
            self._forget(self._kept, key_id if round_ == self._kept.round else b"")
        if self._opening is not None and self._opening.round <= round_:
            self._opening = None
            self._said = None  # the last report was for the finished round
        if self._proposed is not None and self._proposed.round <= round_:
            self._proposed = None
        return self._advance(now)

    def tick(self, now: Monotonic) -> list[ParticipantAction]:
        """Process timeouts and retries."""
        return self._advance(now)

    # --- state transitions --------------------------------------------------------------------------------------------

    def _advance(self, now: Monotonic) -> list[ParticipantAction]:
        step = self._next_step(now)
        if step is not self._step:
            self._step, self._since = step, now
        self._say_absence()
        if self._opening is not None and not self.excluded:
            self._actions += self._giving.prepare(self._opening, now)
        if self._fetching is not None and self._fetching not in self._wanted():
            self._fetching = None
        if self._fetching is not None and self.announcement is not None and self._fetch.due(now):
            self._fetch.schedule(now)
            self._actions.append(FetchModel(self._fetching))
        actions, self._actions = self._actions, []
        return actions

    def _say_absence(self) -> None:
        """Tell the leader whether to expect an update: in reply to each round announcement, and on each change."""
        opening, absence = self._opening, self.absence
        if opening is not None and self._said != (absence,):
            self._said = (absence,)
            self._actions.append(SendToLeader(opening.leader, Participation(opening.term, opening.round, absence)))

    def _wanted(self) -> set[Digest]:
        """Return the models that are still needed. An abandoned proposal is not fetched any further."""
        opening, proposed = self._opening, self._proposed
        return ({opening.base} if opening else set()) | ({proposed.digest} if proposed else set())

    def _next_step(self, now: Monotonic) -> ParticipantPhase:
        opening = self._opening
        over = self._training.ending(opening, self._committed_round, excluded=bool(self.excluded))
        if over is not None:
            self._actions.append(over)
        if self.excluded:
            return ParticipantPhase.EXCLUDED
        if self._training.what is not None:
            return ParticipantPhase.TRAINING
        if self.announcement is None:
            return ParticipantPhase.NO_LEADER
        if opening is None or opening.key_id != self.announcement.key_id:
            return ParticipantPhase.NO_ROUND
        kept = self._kept
        if kept is not None and (kept.round, kept.base, kept.study) == (opening.round, opening.base, opening.study):
            return self._give(kept, OpenRound(opening, self._deadline), now)
        return self._train(opening, now)

    def _train(self, opening: RoundAnnouncement, now: Monotonic) -> ParticipantPhase:
        if self._training.closed is not None:
            return ParticipantPhase.CLOSED
        if self._training.missing is not None:
            return ParticipantPhase.UNTENDED
        if not self._storing_retry.due(now) or opening.base not in self._stored:
            return self._obtain_base(opening, now)
        if not self._training.retry.due(now):
            return ParticipantPhase.FAILED
        if opening.round > self._committed_round + 1:
            # The previous round's commit has not been applied here yet, and it decides the fate of the pending update.
            return ParticipantPhase.NO_ROUND
        self._actions.append(self._training.begin(opening))
        return ParticipantPhase.TRAINING

    def _obtain_base(self, opening: RoundAnnouncement, now: Monotonic) -> ParticipantPhase:
        if not self._storing_retry.due(now):
            return ParticipantPhase.FAILED
        self._fetch_model(opening.base)
        return ParticipantPhase.FETCHING

    def _give(self, kept: FinishedUpdate, round_: OpenRound, now: Monotonic) -> ParticipantPhase:
        if self._giving.needs_base(round_.opening) and round_.opening.base not in self._stored:
            return self._obtain_base(round_.opening, now)
        given = self._giving.give(kept, round_, now)
        self._actions += given.actions
        return given.step

    @property
    def _open_round(self) -> OpenRound | None:
        return None if self._opening is None else OpenRound(self._opening, self._deadline)

    def _store(self, digest: Digest) -> None:
        if self._storing != digest:
            self._storing = digest
            self._actions.append(StoreProposed(digest))

    def _stores_no_more(self, digest: Digest) -> None:
        if self._storing == digest:
            self._storing = None

    def _fetch_model(self, digest: Digest) -> None:
        if digest not in {self._fetching, self._storing}:
            self._fetching = digest
            self._fetch.reset()

    def _answer_stored(self, proposed: ModelProposal) -> None:
        self._actions.append(
            SendToLeader(proposed.leader, ModelStoredAck(proposed.term, proposed.round, proposed.digest))
        )

    def _forget(self, kept: FinishedUpdate, key_id: bytes) -> None:
        self._actions.append(DiscardUpdate(kept.update_id, key_id))
        self._kept = None
        self._giving.reset()
