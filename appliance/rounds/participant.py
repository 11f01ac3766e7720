"""The participant's side of a round: fetch the base, train, deliver, keep until committed (paper: S1 to S4)."""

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
"""Steps of a participant that has finished its update."""


class Participant:
    """One node's training side. Events in, actions out; no clock, no thread, no bytes of any model.

    Each event returns the actions that it calls for. The shell may repeat or lose any message: what matters is asked
    for again, at growing intervals, until the round is committed or replaced (invariant 5).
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
        """Begin with what the disk holds: a finished update, or None, and the models whose bytes are there.

        Args:
            stored: the caller's own set, which it keeps up to date.
            transfer: while a model may well be on its way, it is not asked for again.
            givings: how updates get into a round, by exchange.
        """
        self._givings = givings
        self._giving = givings["sealed"]
        self._kept = kept
        self._study: StudyName = ""
        self._stored = stored
        self._committed_round: Round = -1
        self.announcement: LeaderKeyAnnouncement | None = None
        """The present leader's key; None while none is known."""
        self._opening: RoundAnnouncement | None = None
        self._deadline = now
        self._proposed: ModelProposal | None = None
        self._has_body = False
        self._said: tuple[Absence | None] | None = None
        """What the leader was told last, as ``absence`` has it, in a tuple; None: nothing yet."""
        self._failure: Absence = "task"
        self.excluded = ""
        """Why this node takes no part in the study that is trained; empty if it does."""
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
        """Where this participant stands."""
        return self._step

    @property
    def kept(self) -> FinishedUpdate | None:
        """The finished update that is kept."""
        return self._kept

    @property
    def opening(self) -> RoundAnnouncement | None:
        """The round that is open, as the leader last said it."""
        return self._opening

    @property
    def waiting(self) -> WaitReason:
        """What this participant waits for, since when, and until when."""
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
        """Why no update can be expected of this node now; None if one can.

        A refused update is no reason here: a leader that refuses one would learn whose it was.
        """
        reasons: dict[ParticipantPhase, Absence | None] = {
            ParticipantPhase.UNTENDED: self._training.missing,
            ParticipantPhase.FAILED: self._failure,
            ParticipantPhase.CLOSED: "hours",
            ParticipantPhase.EXCLUDED: "approval",
        }
        return reasons.get(self._step)

    def exclude(self, reason: str) -> None:
        """Take no part in the study that is trained; this node still stores what is committed.

        With an empty reason it takes part again.
        """
        self.excluded = reason

    def learn(self, study: Study) -> None:
        """The round that is open belongs to this study."""
        self._giving = self._givings[study.privacy.exchange]
        self._giving.learn(study)

    def leader_changed(self, now: Monotonic) -> list[ParticipantAction]:
        """Consensus has another leader, or none: what the old one said no longer holds. Training goes on."""
        self.announcement = self._opening = self._proposed = None
        self._giving.reset()
        self._said = None
        return self._advance(now)

    def announced(self, announcement: LeaderKeyAnnouncement, now: Monotonic) -> list[ParticipantAction]:
        """The leader of this term said its key (caller has checked signature, name and term)."""
        self.announcement = announcement
        return self._advance(now)

    def opened(self, opening: RoundAnnouncement, now: Monotonic) -> list[ParticipantAction]:
        """The leader of this term said which round is open, and how far it is."""
        if opening.round > self._committed_round:
            if opening.study != self._study:
                self._study = opening.study
                self._training.retry.reset()  # what failed was another study's task
            self._opening = opening
            self._said = None  # each time is answered: silence means that the mesh is broken
            self._deadline = Monotonic(now + opening.deadline_s)
        return self._advance(now)

    def proposed(self, proposed: ModelProposal, now: Monotonic, *, with_body: bool) -> list[ParticipantAction]:
        """The leader asks that an aggregated model be made durable (invariant 3)."""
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
                # The receipt with the round key is on its way, often just behind; or this node calculates the model
                # itself. Give it a moment.
                self._fetch.put_off(Monotonic(now + ANSWER_S))
        return self._advance(now)

    def _problem_with(self, proposed: ModelProposal) -> str:
        """Return why this node does not vouch for a proposed model; empty if it does.

        Each node calculates the model of a summed round itself, so a lying leader finds no quorum.
        """
        is_summed = self._opening is not None and self._opening.sealed is None
        is_other = proposed.kind == "opened" and self._calculated not in {None, proposed.digest}
        if is_other or (proposed.kind == "model" and is_summed):
            return f"{proposed.leader} proposes another model for round {proposed.round} than its updates' sum gives"
        return ""

    def calculated(self, digest: Digest, now: Monotonic) -> list[ParticipantAction]:
        """This node has opened the round's sum itself, and has got this model."""
        self._calculated = digest
        return self._advance(now)

    def proposed_unreadable(self, digest: Digest, now: Monotonic) -> list[ParticipantAction]:
        """The body could not be opened or stored: ask for the model by digest instead."""
        self._stores_no_more(digest)
        if self._proposed is not None and self._proposed.digest == digest:
            self._fetch_model(digest)
        return self._advance(now)

    def model_stored(self, digest: Digest, now: Monotonic) -> list[ParticipantAction]:
        """A model's bytes are durable on this node."""
        self._stores_no_more(digest)
        self._storing_retry.reset()
        if self._fetching == digest:
            self._fetching = None
            self._training.retry.reset()  # training may have failed for lack of this model
        if self._proposed is not None and self._proposed.digest == digest:
            self._answer_stored(self._proposed)
        return self._advance(now)

    def storing_failed(self, why: Absence, now: Monotonic) -> list[ParticipantAction]:
        """A model's bytes can't be made durable here, so this node can't train on them; tried again after a while."""
        self._fetching = None
        self._failure = why
        self._storing_retry.schedule(now)
        return self._advance(now)

    def trained(self, kept: FinishedUpdate, now: Monotonic) -> list[ParticipantAction]:
        """Training finished and its update is durable."""
        self._kept = kept
        self._training.end()
        self._training.retry.reset()
        if kept.round <= self._committed_round:
            self._forget(kept, b"")
        return self._advance(now)

    def update_lost(self, update_id: bytes, reason: str, now: Monotonic) -> list[ParticipantAction]:
        """The finished update can't be read from disk any more: train it again, as nobody else has it."""
        kept = self._kept
        if kept is not None and kept.update_id == update_id:
            self._kept = None
            self._giving.reset()
            text = f"the finished update for round {kept.round} is lost, so it is trained again: {reason}"
            self._actions.append(LogMessage("warning", text))
        return self._advance(now)

    def training_failed(self, reason: str, why: Absence, now: Monotonic) -> list[ParticipantAction]:
        """Training could not be done or its update not be kept; it is tried again after a while.

        ``reason`` may quote a row of data, and stays on this node; the others are told ``why``.
        """
        self._training.end()
        self._failure = why
        self._training.retry.schedule(now)
        wait = self._training.retry.at - now
        self._actions.append(LogMessage("debug", f"training failed: {reason}; it is tried again in {wait:.0f} s"))
        return self._advance(now)

    def training_stopped(self, now: Monotonic) -> list[ParticipantAction]:
        """Training ended early because ``StopTraining`` or ``PauseTraining`` asked for it."""
        self._training.end()
        return self._advance(now)

    def hours_changed(self, closed: OutsideTrainingHours | None, now: Monotonic) -> list[ParticipantAction]:
        """This node may train if ``closed`` is None; else it is outside the training hours."""
        if (closed is None) is not (self._training.closed is None):
            text = "the training hours have begun" if closed is None else f"no training before {closed.opens}"
            self._actions.append(LogMessage("info", text))
        self._training.closed = closed
        return self._advance(now)

    def trainer_changed(self, missing: Absence | None, now: Monotonic) -> list[ParticipantAction]:
        """This site's trainer is there; or ``missing`` says why nothing can be trained."""
        self._training.missing = missing
        return self._advance(now)

    def take(self, event: SubmitterEvent, now: Monotonic) -> list[ParticipantAction]:
        """Something came that belongs to the exchange of the open round."""
        could_read = self._giving.reads_bodies
        self._actions += self._giving.take(event, self._kept)
        proposed = self._proposed
        is_waiting = proposed is not None and self._has_body and proposed.digest not in self._stored
        if proposed is not None and is_waiting and self._giving.reads_bodies and not could_read:
            self._store(proposed.digest)  # its body may be here already
        return self._advance(now)

    def committed(self, model: GlobalModel, now: Monotonic) -> list[ParticipantAction]:
        """A global model was committed, or a tally."""
        return self.round_over(model.round, model.key_id, now)

    def round_over(self, round_: Round, key_id: bytes, now: Monotonic) -> list[ParticipantAction]:
        """A round is over, and all before it.

        ``key_id``: of the leader's key for the updates that counted; empty if none did, or nobody knows.
        """
        self._committed_round = round_
        self._calculated = None
        if self._kept is not None and self._kept.round <= round_:
            self._forget(self._kept, key_id if round_ == self._kept.round else b"")
        if self._opening is not None and self._opening.round <= round_:
            self._opening = None
            self._said = None  # that was about this round
        if self._proposed is not None and self._proposed.round <= round_:
            self._proposed = None
        return self._advance(now)

    def tick(self, now: Monotonic) -> list[ParticipantAction]:
        """Time has passed: ask again for what did not come."""
        return self._advance(now)

    # --- what follows from the state ---------------------------------------------------------------------------------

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
        """Tell the leader whether to wait for this node: each time that it says the round, and when that changes."""
        opening, absence = self._opening, self.absence
        if opening is not None and self._said != (absence,):
            self._said = (absence,)
            self._actions.append(SendToLeader(opening.leader, Participation(opening.term, opening.round, absence)))

    def _wanted(self) -> set[Digest]:
        """Return the models that are of use here now: a proposed model that is given up is not asked for any more."""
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
            # Consensus has yet to tell how the last round ended, which settles the update that is kept for it.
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
