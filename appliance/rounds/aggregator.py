"""The aggregator's state machine: open a round, collect updates, aggregate, replicate to a quorum, commit."""

import itertools
import math
from collections.abc import Callable
from collections.abc import Set as AbstractSet
from dataclasses import replace

from appliance.common.ids import Digest, Monotonic, NodeName, RequestId, Round, Term
from appliance.common.model_metadata import GlobalModel
from appliance.protocol.messages import ModelStoredAck
from appliance.protocol.secagg_messages import Cohort
from appliance.rounds import actions
from appliance.rounds.aggregator_state import AggregationResult, AggregatorPhase, InTheOpen, RollbackTarget, RoundState
from appliance.rounds.announcer import Announcer
from appliance.rounds.best_model import EvaluatedModel
from appliance.rounds.exchange import CollectionOutcome, CollectorEvent, CollectorFactory, LeaderContext
from appliance.rounds.members import STUCK_S, RoundMembers
from appliance.rounds.model_fetch import ModelFetcher
from appliance.rounds.plan import RoundPlan
from appliance.rounds.timing import RoundPacer, TransferTimeEstimate

# The reason for a rollback (``GlobalModel.because``) is committed to the log, and validators recompute and compare it.
# This text must stay byte for byte.
ASKED_FOR = "an operator asked for it"
"""The reason recorded for a rollback that an operator requested."""


class Aggregator:
    """Runs rounds while this node is the leader. Sans-I/O: it consumes events and returns actions.

    A term begins with ``start``, once consensus has committed the leader's first entry and the lineage is therefore
    complete. It ends with ``stop``, which abandons any work in progress; the participants keep their pending updates
    for the next leader. ``switch_study`` selects the study to train.
    """

    def __init__(
        self,
        node: NodeName,
        cluster: str,
        members: frozenset[NodeName],
        stored: AbstractSet[Digest],
        *,
        transfer: TransferTimeEstimate | None = None,
        key_rounds: int,
        way_back: Callable[[EvaluatedModel], RollbackTarget | None] = lambda _: None,
        way_on: Callable[[AbstractSet[NodeName]], RollbackTarget | None] = lambda _: None,
        gather: CollectorFactory,
    ) -> None:
        """Start inactive, without a study.

        Args:
            stored: the digests of the models that are durable on this node. The caller keeps the set up to date.
            transfer: extends timeouts, so that a model that may still be in transit is not resent or requested again.
            key_rounds: the number of rounds after which the leader key is rotated.
            rollback_for_metrics: given the evaluated head, returns a rollback target if the metrics call for one.
            rollback_for_cohort: given the available sites, returns a rollback target if the head is restricted to a
                cohort that is not available.
            collector_factory: creates the ``UpdateCollector`` for each round.
        """
        self._node = node
        self.agenda: RoundPlan | None = None
        """The plan for the next or current round; None while there is no study to train. Read-only for callers."""
        self._stored = stored
        self._transfer = transfer = transfer or TransferTimeEstimate()
        self._way_back = way_back
        self._way_on = way_on
        self._gather = gather
        self._announcing = Announcer(cluster, node, key_rounds, transfer)
        self.electorate = RoundMembers(node, members)
        self._phase = AggregatorPhase.INACTIVE
        self._since = Monotonic(0.0)
        self._term: Term = 0
        self._chair = self._chair_of(0)
        self._search = ModelFetcher(transfer)
        self._current: RoundState | None = None
        self.rollback: RollbackTarget | None = None
        """The rollback that an operator requested, until it is committed or abandoned."""
        self._first_proposals: dict[bytes, Monotonic] = {}
        """When this node first proposed a model for the latest masked sum, by cohort id. It outlives a term."""
        self._pace = RoundPacer(0.0)
        self._handing_over = False
        self._actions: list[actions.AggregatorAction] = []

    @property
    def phase(self) -> AggregatorPhase:
        return self._phase

    @property
    def may_turn(self) -> bool:
        """Whether the leader can switch to another study: no model is being produced or committed."""
        return (
            self._phase in (AggregatorPhase.PREPARING, AggregatorPhase.RESTING, AggregatorPhase.COLLECTING)
            and not self._pace.is_over
        )

    @property
    def needs(self) -> frozenset[Digest]:
        """The models that the current round or commit needs, even if their study has been deleted."""
        agenda, current, ways_back = self.agenda, self._current, [self.rollback]
        needed = set() if agenda is None or self.may_turn else set(agenda.needs)
        if current is not None:
            needed.add(current.digest)
            ways_back.append(current.back)
        return frozenset(needed.union(back.model.digest for back in ways_back if back is not None))

    def stuck(self, now: Monotonic) -> str:
        """Return the reason why the current study is stalled while another one might run; otherwise an empty string."""
        if current := self._round_in(AggregatorPhase.COLLECTING):
            lacks_willing = self.electorate.lacks_willing(current, current.answered, now)
            return "too few sites are able and willing to train it" if lacks_willing else ""
        is_late = now >= self._since + STUCK_S + self._transfer.seconds
        is_lost = is_late and self._blocked is not None and self._search.is_vain(self.electorate.live_peers)
        return "no live node has its model" if is_lost else ""

    @property
    def key_id(self) -> bytes:
        """The id of the current leader key; empty while there is none."""
        announcement = self._announcing.announcement
        return b"" if announcement is None else announcement.key_id

    @property
    def roster(self) -> Cohort | None:
        """The cohort whose masked updates are being collected, if any."""
        current = self._round_in(AggregatorPhase.COLLECTING)
        return None if current is None or current.updates is None else current.updates.roster

    @property
    def waiting(self) -> actions.WaitReason:
        """The condition that the aggregator is waiting for."""
        until: Monotonic | None = None
        reason = self._phase.value
        if current := self._round_in(AggregatorPhase.COLLECTING):
            reason = current.progress + self.electorate.shortage(current, current.answered)
            until = current.deadline
        elif current := self._round_in(AggregatorPhase.UNLOCKING):
            until = current.deadline
        elif current := self._round_in(AggregatorPhase.REPLICATING):
            reason, until = current.replication(self.electorate.quorum), self._announcing.proposed_again
        elif self._announcing.announcement and (agenda := self._blocked):
            reason, until = self._search.text(agenda, self.electorate.live_peers), self._search.at
        elif self._phase is AggregatorPhase.RESTING:
            until = self._pace.next_opening
            if self._pace.is_over:
                reason = "waiting for another node to take over"
            elif self.agenda is None:
                reason, until = "waiting for a study: p2pfl-node study list", None
        return actions.WaitReason(reason, self._since, until if until is not None and math.isfinite(until) else None)

    # --- consensus events ---------------------------------------------------------------------------------------------

    def lead(self, term: Term, agenda: RoundPlan | None, now: Monotonic) -> list[actions.AggregatorAction]:
        """Start a term as leader. All previously committed entries have been applied on this node."""
        self._term, self._chair = term, self._chair_of(term)
        self._handing_over = False
        self._search.begin()
        self._turn(agenda)
        self._make_key(now)
        return self._advance(now)

    def turn_to(self, agenda: RoundPlan | None, now: Monotonic) -> list[actions.AggregatorAction]:
        """Switch to another study, or to none, abandoning any open round.

        Call only while ``can_switch_study`` holds, or when the leader's proposal is void because its study was deleted.
        """
        is_given_up = self._current is not None
        self._turn(agenda)
        if is_given_up:
            self._make_key(now)  # participants that hold receipts under the old key would not resend
        else:
            self._enter(self._phase, now)
        return self._advance(now)

    def _turn(self, agenda: RoundPlan | None) -> None:
        """Adopt a plan, and allow its round to open immediately."""
        self.agenda = agenda
        self._current = self.rollback = None
        self._pace.begin()
        if agenda is not None:
            self._pace.interval_s = agenda.study.rounds.interval_s
            self.electorate.study = agenda.study
            self._transfer.learn(agenda.first.model_bytes)

    def stop(self, now: Monotonic) -> list[actions.AggregatorAction]:
        """Abandon all work in progress and become inactive, because this node has lost leadership (invariant 6)."""
        self.agenda = self._current = self.rollback = self._announcing.announcement = None
        self._handing_over = False
        self._enter(AggregatorPhase.INACTIVE, now)
        return self._advance(now)

    def committed(self, model: GlobalModel, agenda: RoundPlan | None, now: Monotonic) -> list[actions.AggregatorAction]:
        """Handle the commit of a global model or a final evaluation. ``plan`` describes the next round.

        While this node is the leader, only its own proposals can be committed.
        """
        self._pace.committed()
        before = self.agenda
        if self._phase is not AggregatorPhase.INACTIVE:
            if agenda is None or agenda.study.name != model.study:
                self._turn(agenda)
            elif agenda.kind == "judge" or (before is not None and before.kind == "describe"):
                # Skip the interval: the next study waits for the final evaluation, and training follows the statistics
                # round immediately.
                self._pace.begin()
            self.agenda, self._current = agenda, None
            if model.rolled_back_to is not None:
                self.rollback = None
            self._enter(AggregatorPhase.RESTING, now)
            if self._announcing.round_done() and not self._handing_over:
                self._make_key(now)
        return self._advance(now)

    def locked(self, agenda: RoundPlan | None, now: Monotonic) -> list[actions.AggregatorAction]:
        """Handle the commit of a round's masked sum, which must be unmasked next, whichever leader proposed it."""
        if self._phase is not AggregatorPhase.INACTIVE:
            self.agenda, self._current = agenda, None
            self._enter(AggregatorPhase.RESTING, now)
        return self._advance(now)

    def members_changed(
        self, members: frozenset[NodeName], now: Monotonic, liars: int = 0
    ) -> list[actions.AggregatorAction]:
        """Handle a change of the voting members. Removed members are neither counted nor waited for."""
        self.electorate.set_members(members, liars)
        if self._current is not None:
            self._current.absent = {node: why for node, why in self._current.absent.items() if node in members}
            self._current.stored_by &= members
        return self._advance(now)

    def proposal_refused(self, now: Monotonic) -> list[actions.AggregatorAction]:
        """Schedule a retry after consensus rejected a proposal (during a leader change, or after a disk failure)."""
        if self._phase is AggregatorPhase.COMMITTING:
            self._enter(AggregatorPhase.REPLICATING, now)
        return self._advance(now, may_propose=False)

    def hand_over(self, now: Monotonic) -> list[actions.AggregatorAction]:
        """Stop opening rounds, and emit ``ReleaseLeadership`` once no commit is in progress.

        An open round is suspended: the participants keep their updates for the next leader (invariant 5).
        """
        self._handing_over = True
        return self._advance(now)

    def hand_over_declined(self, now: Monotonic) -> list[actions.AggregatorAction]:
        """Resume as leader with a new key, because consensus has no transferee (a single-node cluster).

        Participants that hold receipts for the suspended round under the old key would not resend their updates.
        """
        if self._phase is AggregatorPhase.RESTING:
            self._lead_on(now)
        return self._advance(now)

    def _lead_on(self, now: Monotonic) -> None:
        """Reopen the suspended round under a new key, after a backoff if it has failed on this node."""
        self._pace.lead_on()
        self._make_key(now)

    def roll_back(
        self, target: GlobalModel, now: Monotonic, request: RequestId | None = None
    ) -> list[actions.AggregatorAction]:
        """Schedule an operator's rollback to an earlier model that is stored on this node.

        The rollback replaces the open or next round; a round whose model is already being produced is committed first.
        Once the rollback is committed, participants discard their updates for the replaced round, whose base is stale.
        """
        self.rollback = RollbackTarget(target, ASKED_FOR, request)
        return self._advance(now)

    # --- I/O events ---------------------------------------------------------------------------------------------------

    def key_ready(self, term: Term, key_id: bytes, public_key: bytes, now: Monotonic) -> list[actions.AggregatorAction]:
        """Handle the completion of ``GenerateLeaderKey``."""
        if term == self._term and self._phase is not AggregatorPhase.INACTIVE:
            self._announcing.made(term, key_id, public_key, now)
        return self._advance(now)

    def live_changed(self, live: frozenset[NodeName], now: Monotonic) -> list[actions.AggregatorAction]:
        """Update the set of live peers. A round stops waiting for a node as soon as its failure is detected."""
        self.electorate.set_live(live)
        return self._advance(now)

    def model_stored(self, digest: Digest, now: Monotonic) -> list[actions.AggregatorAction]:
        """Record that a model is durable on this node."""
        if self._current is not None and self._current.digest == digest:
            self._current.stored_by |= self.electorate.me
        return self._advance(now)

    def models_dropped(self, digests: frozenset[Digest]) -> None:
        """Record that models have left this node's disk. If the head is among them, it is fetched again."""
        if self.agenda is not None and self.agenda.base in digests:
            self._search.begin()
        if self._current is not None and self._current.digest in digests:
            self._current.stored_by.discard(self._node)

    def take(
        self, event: CollectorEvent, now: Monotonic, *, of: tuple[Term, Round] | None = None
    ) -> list[actions.AggregatorAction]:
        """Pass an event to the current round's collector. It is ignored if ``for_round`` names another round."""
        current = self._current
        updates = None if current is None else current.updates
        if of is None or self._is_current(*of):
            if current is None or updates is None:
                self._actions += event.unwanted()
            else:
                self._actions += updates.take(event, now, is_open=self._phase is AggregatorPhase.COLLECTING)
        return self._advance(now)

    def aggregated(
        self, term: Term, round_: Round, made: AggregationResult, now: Monotonic
    ) -> list[actions.AggregatorAction]:
        """Handle a result that is durable on this node: a new model, a masked sum, or a restored model."""
        current = self._round_in(AggregatorPhase.AGGREGATING) or self._round_in(AggregatorPhase.UNLOCKING)
        if current is not None and self._is_current(term, round_):
            current.judged = made.judged or current.judged
            current.samples = made.samples
            head = None if made.judged is None or current.is_tally else current.judged_head
            if head is not None and (back := self._way_back(head)) is not None:
                current.back = back
                self._actions.append(actions.RestoreModel(self._term, round_, back.model.digest))
                self._enter(AggregatorPhase.AGGREGATING, now)
                return self._advance(now)
            current.digest = made.digest
            # A final evaluation repeats its base model, which is committed and therefore already on a quorum.
            names_base = current.is_tally and not current.makes_lock
            current.stored_by |= self.electorate.members if names_base else self.electorate.me
            self._announcing.propose()
            self._enter(AggregatorPhase.REPLICATING, now)
        return self._advance(now)

    def aggregation_failed(
        self, term: Term, round_: Round, reason: str, now: Monotonic
    ) -> list[actions.AggregatorAction]:
        """Transfer leadership or retry after a local failure to open, aggregate, store or evaluate a round."""
        current = self._current
        if current is None or not self._is_current(term, round_):
            return self._advance(now)
        if self._phase is AggregatorPhase.AGGREGATING and current.back is not None:
            text = f"can't roll back to version {current.back.model.version} on this node: {reason}"
            self._actions.append(actions.LogMessage("error", f"{text}; choose another version: p2pfl-node model list"))
            self._current = self.rollback = None
            self._make_key(now)  # as after every suspended round
        elif self._phase in (AggregatorPhase.COLLECTING, AggregatorPhase.AGGREGATING):
            self._current = None
            self._enter(AggregatorPhase.RESTING, now)
            pause_s = self._pace.failed(now)
            what = "transferring leadership" if pause_s is None else f"retrying in {pause_s:.0f} s"
            self._actions.append(
                actions.LogMessage("info", f"round {round_} can't be aggregated here: {reason}; {what}")
            )
            if pause_s is None:
                self._handing_over = True
            else:
                self._lead_on(now)
        return self._advance(now)

    def sum_spoilt(self, term: Term, round_: Round, reason: str, now: Monotonic) -> list[actions.AggregatorAction]:
        """End the round with its base model, because the committed sum does not unmask to a valid model."""
        current = self._round_in(AggregatorPhase.UNLOCKING)
        if current is not None and self._is_current(term, round_):
            self._withhold(current, reason, now)
        return self._advance(now)

    def told(self, member: NodeName, message: InTheOpen, now: Monotonic) -> list[actions.AggregatorAction]:
        """Record a member's status in the current round, ignoring other rounds and non-members."""
        current = self._current
        is_ours = member in self.electorate.members and self._is_current(message.term, message.round)
        if current is None or not is_ours:
            return self._advance(now)
        if isinstance(message, ModelStoredAck):
            current.store(member, message.digest)
        else:
            current.hear(member, message)
        return self._advance(now)

    def tick(self, now: Monotonic) -> list[actions.AggregatorAction]:
        """Process timeouts and retries."""
        return self._advance(now)

    # --- state transitions --------------------------------------------------------------------------------------------

    def _advance(self, now: Monotonic, *, may_propose: bool = True) -> list[actions.AggregatorAction]:
        if self._phase is not AggregatorPhase.INACTIVE:
            if self._phase is AggregatorPhase.PREPARING and self._is_able and not self._blocked:
                self._enter(AggregatorPhase.RESTING, now)
            self._search_base(now)
            self._maybe_roll_back(now)
            if self._phase is AggregatorPhase.RESTING and self._is_able and not self._blocked:
                self._maybe_open(now)
            if (current := self._round_in(AggregatorPhase.UNLOCKING)) and now >= current.deadline:
                # This text is committed to the log as the reason for a rollback, and must stay byte for byte.
                self._withhold(current, "too few members could help to open the sum in time", now)
            if current := self._round_in(AggregatorPhase.COLLECTING):
                self._collect(current, now)
            if current := self._round_in(AggregatorPhase.REPLICATING):
                self._replicate(current, now, may_propose=may_propose)
            self._maybe_hand_over(now)
            if self._announcing.is_due(now):
                self._say_again(now)
        pending, self._actions = self._actions, []
        return pending

    @property
    def _blocked(self) -> RoundPlan | None:
        """The plan if its base model is missing on this node; otherwise None."""
        return None if self.agenda is None or self.agenda.base in self._stored else self.agenda

    @property
    def _is_able(self) -> bool:
        """Whether the leader has its key, and is not transferring leadership."""
        return self._announcing.announcement is not None and not self._handing_over

    def _search_base(self, now: Monotonic) -> None:
        """Fetch the models that the plan needs, including any that were lost during the round."""
        agenda = self.agenda if self._is_able else None
        if agenda is not None and (missing := [digest for digest in agenda.needs if digest not in self._stored]):
            self._actions += self._search.ask(agenda, missing[0], self.electorate.live_peers, now)

    def _maybe_open(self, now: Monotonic) -> None:
        agenda = self.agenda
        if agenda is not None and agenda.locked is not None:
            self._current = self._opened(agenda, now)
            self._enter(AggregatorPhase.UNLOCKING, now)
            # Voters that have lost their shares never sign the model, however often it is proposed.
            if now >= self._first_proposals.get(agenda.locked.roster, now) + agenda.study.rounds.deadline_s:
                self._withhold(self._current, "too few members could verify the unmasked sum in time", now)
            return
        if agenda is None or now < self._pace.next_opening:
            return
        if agenda.head is None or agenda.judged is not None:
            self._bring_back(agenda, agenda.base, now)
            return
        self._pace.opened(now)
        self._current = current = self._opened(agenda, now)
        current.updates = updates = self._gather(agenda, self._chair)
        self._actions += updates.begin()
        self._enter(AggregatorPhase.COLLECTING, now)
        if updates.is_ready:
            self._say_again(now)

    def _opened(self, agenda: RoundPlan, now: Monotonic) -> RoundState:
        deadline = Monotonic(now + agenda.study.rounds.deadline_s)
        return RoundState(agenda, now, deadline, missed=self._pace.missed, members=len(self.electorate.members))

    def _maybe_roll_back(self, now: Monotonic) -> None:
        """Abandon the open round for a requested rollback, unless leadership is being transferred."""
        target, agenda = self.rollback, self.agenda
        is_leaving = self._handing_over or self._pace.is_over
        # Allowed while the head is missing, too: if it is lost on all nodes, a rollback is the only way to recover.
        waits = self._phase is AggregatorPhase.PREPARING and self._announcing.announcement is not None
        may_begin = waits or self._phase in (AggregatorPhase.RESTING, AggregatorPhase.COLLECTING)
        if target is not None and agenda is not None and agenda.head is not None and may_begin and not is_leaving:
            self._bring_back(agenda, target.model.digest, now, target)

    def _bring_back(
        self, agenda: RoundPlan, digest: Digest, now: Monotonic, back: RollbackTarget | None = None
    ) -> None:
        """Start committing an existing model in place of a round."""
        members = len(self.electorate.members)
        self._current = RoundState(agenda, now, now, back=back, members=members, judged=agenda.judged)
        self._actions.append(actions.RestoreModel(self._term, agenda.round, digest))
        self._enter(AggregatorPhase.AGGREGATING, now)

    def _withhold(self, current: RoundState, reason: str, now: Monotonic) -> None:
        """End a round with its base model. The round's updates are discarded, and are never masked again.

        If the round was the final evaluation, the study's last model remains unevaluated.
        """
        agenda, back = replace(current.agenda, locked=None), None
        if agenda.kind == "judge":
            self._actions.append(actions.LogMessage("warning", f"the study's final model can't be evaluated: {reason}"))
        elif agenda.head is not None:
            back = RollbackTarget(agenda.head, reason)
        self._bring_back(agenda, agenda.base, now, back)

    def _make_key(self, now: Monotonic) -> None:
        """Request a new leader key. No round opens until it is ready."""
        self._actions.append(self._announcing.renew(self._term))
        self._enter(AggregatorPhase.PREPARING, now)

    def _collect(self, current: RoundState, now: Monotonic) -> None:
        if current.updates is None:
            return
        gathered = current.updates.look(current, now)
        self._actions += gathered.actions
        if gathered.is_news:
            self._say_again(now)
        if gathered.outcome is CollectionOutcome.ENOUGH:
            current.members = len(self.electorate.members)
            current.missing = current.updates.missing(current)
            self._actions.append(actions.Aggregate(self._term, current.round))
            self._enter(AggregatorPhase.AGGREGATING, now)
        elif gathered.outcome is CollectionOutcome.TOO_FEW:
            self._open_anew(current, now)

    def _open_anew(self, current: RoundState, now: Monotonic) -> None:
        """Reopen a round that missed its quorum at the deadline, under new keys, so that updates are sent again.

        A node that lost its state can't get a second token under the old key, and the quorum may need its update.
        """
        if (back := self._way_on(self.electorate.able(current))) is not None:
            self._bring_back(current.agenda, back.model.digest, now, back)
            return
        self._actions.append(actions.LogMessage("warning", current.shortfall(self.electorate.updates_needed)))
        self._pace.missed += 1
        self._current = None
        self._lead_on(now)

    def _replicate(self, current: RoundState, now: Monotonic, *, may_propose: bool) -> None:
        if len(current.stored_by) >= self.electorate.quorum and may_propose:
            if current.makes_lock:
                self._actions.append(actions.ProposeSum(current.as_locked_sum(self._term, self._node, now)))
            else:
                if (masked := current.agenda.locked) is not None:
                    self._first_proposals = {masked.roster: self._first_proposals.get(masked.roster, now)}
                self._actions.append(actions.Propose(current.as_global_model(self._term, self._node, now, self.key_id)))
            self._enter(AggregatorPhase.COMMITTING, now)
        self._actions += self._announcing.say_proposed(current, self.electorate, now)

    def _maybe_hand_over(self, now: Monotonic) -> None:
        may_leave = (
            AggregatorPhase.PREPARING,
            AggregatorPhase.RESTING,
            AggregatorPhase.COLLECTING,
            AggregatorPhase.UNLOCKING,
        )
        if self._handing_over and self._phase in may_leave:
            self._handing_over = False
            self._current = self.rollback = None
            self._pace.end()
            self._enter(AggregatorPhase.RESTING, now)
            self._actions.append(actions.HandOver())

    def _chair_of(self, term: Term) -> LeaderContext:
        announcing = self._announcing
        return LeaderContext(announcing.cluster, self._node, term, self.electorate, self._transfer, itertools.count(1))

    def _round_in(self, phase: AggregatorPhase) -> RoundState | None:
        """Return the current round if the aggregator is in this phase; otherwise None."""
        return self._current if self._phase is phase else None

    def _is_current(self, term: Term, round_: Round) -> bool:
        return term == self._term and self._current is not None and self._current.round == round_

    def _say_again(self, now: Monotonic) -> None:
        """Broadcast the leader key and the open round. Both announcements are idempotent."""
        self._actions += self._announcing.say(self._round_in(AggregatorPhase.COLLECTING), self.electorate, now)

    def _enter(self, phase: AggregatorPhase, now: Monotonic) -> None:
        self._phase, self._since = phase, now
