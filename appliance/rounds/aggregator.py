"""The aggregator's side of a round: open, collect, aggregate, make durable on a quorum, commit."""

import itertools
import math
from collections.abc import Callable
from collections.abc import Set as AbstractSet
from dataclasses import replace

from appliance.rounds import actions as do
from appliance.rounds.agenda import Agenda
from appliance.rounds.announcing import Announcing
from appliance.rounds.best import Judged
from appliance.rounds.collected import Collected, InTheOpen, Made, Phase, WayBack
from appliance.rounds.electorate import STUCK_S, Electorate
from appliance.rounds.gathering import Chair, Event, Gather, Outcome
from appliance.rounds.pace import Pace
from appliance.rounds.search import Search
from appliance.rounds.transfer import Transfer
from appliance.words.ids import Digest, Monotonic, NodeName, RequestId, Round, Term
from appliance.words.locked_sums import Roster
from appliance.words.messages import Stored
from appliance.words.models import GlobalModel

ASKED_FOR = "an operator asked for it"
"""Why the cluster goes back to an earlier model, if not because a later one was worse."""


class Aggregator:
    """The leader's side, active only while this node leads. Events in, actions out; no clock, no thread, no bytes.

    A term begins with ``lead`` (consensus has committed this leader's first entry, so the lineage is complete) and ends
    with ``stop``; what was under way at ``stop`` is given up, and the participants' kept updates serve the next leader.
    ``turn_to`` says which study the rounds are of.
    """

    def __init__(
        self,
        node: NodeName,
        cluster: str,
        members: frozenset[NodeName],
        stored: AbstractSet[Digest],
        *,
        transfer: Transfer | None = None,
        key_rounds: int,
        way_back: Callable[[Judged], WayBack | None] = lambda _: None,
        way_on: Callable[[AbstractSet[NodeName]], WayBack | None] = lambda _: None,
        gather: Gather,
    ) -> None:
        """Begin inactive, and with no study.

        Args:
            stored: the models whose bytes are durable on this node: the caller's own set, which it keeps up to date.
            transfer: while a model may well be on its way, it is neither sent nor asked for again.
            key_rounds: a fresh key after this many rounds.
            way_back: is told how good the head is, and returns the model from which the cluster should go on instead.
            way_on: returns such a model if only certain sites may train on the head, and others are there.
            gather: says how the updates of a round come together.
        """
        self._node = node
        self.agenda: Agenda | None = None
        """What the rounds are about; None while no study is to be trained. Others only read it."""
        self._stored = stored
        self._transfer = transfer = transfer or Transfer()
        self._way_back = way_back
        self._way_on = way_on
        self._gather = gather
        self._announcing = Announcing(cluster, node, key_rounds, transfer)
        self.electorate = Electorate(node, members)
        self._phase = Phase.INACTIVE
        self._since = Monotonic(0.0)
        self._term: Term = 0
        self._chair = self._chair_of(0)
        self._search = Search(transfer)
        self._current: Collected | None = None
        self.rollback: WayBack | None = None
        """The model to which an operator asked to go back, until that is committed or given up."""
        self._first_proposals: dict[bytes, Monotonic] = {}
        """When this node first proposed a model for the latest masked sum, by cohort id. It outlives a term."""
        self._pace = Pace(0.0)
        self._handing_over = False
        self._actions: list[do.AggregatorAction] = []

    @property
    def phase(self) -> Phase:
        """What the aggregator does now."""
        return self._phase

    @property
    def may_turn(self) -> bool:
        """Whether this leader can turn to another study now: no model is on its way."""
        return self._phase in (Phase.PREPARING, Phase.RESTING, Phase.COLLECTING) and not self._pace.is_over

    @property
    def needs(self) -> frozenset[Digest]:
        """The models that the round or commit under way needs. Its study may be deleted by now."""
        agenda, current, ways_back = self.agenda, self._current, [self.rollback]
        needed = set() if agenda is None or self.may_turn else set(agenda.needs)
        if current is not None:
            needed.add(current.digest)
            ways_back.append(current.back)
        return frozenset(needed.union(back.model.digest for back in ways_back if back is not None))

    def stuck(self, now: Monotonic) -> str:
        """Say why the present study can't go on, though another one may; nothing if it can."""
        if current := self._round_in(Phase.COLLECTING):
            lacks_willing = self.electorate.lacks_willing(current, current.answered, now)
            return "too few sites can and want to train it" if lacks_willing else ""
        is_late = now >= self._since + STUCK_S + self._transfer.seconds
        is_lost = is_late and self._blocked is not None and self._search.is_vain(self.electorate.live_peers)
        return "no node that is up has its model" if is_lost else ""

    @property
    def key_id(self) -> bytes:
        """The id of the key that participants seal to now; empty while the leader has no key."""
        announcement = self._announcing.announcement
        return b"" if announcement is None else announcement.key_id

    @property
    def roster(self) -> Roster | None:
        """The roster whose masked updates are waited for; None if none are."""
        current = self._round_in(Phase.COLLECTING)
        return None if current is None or current.updates is None else current.updates.roster

    @property
    def waiting(self) -> do.Waiting:
        """What the aggregator waits for, since when, and until when."""
        until: Monotonic | None = None
        reason = self._phase.value
        if current := self._round_in(Phase.COLLECTING):
            reason = current.progress + self.electorate.shortage(current, current.answered)
            until = current.deadline
        elif current := self._round_in(Phase.UNLOCKING):
            until = current.deadline
        elif current := self._round_in(Phase.REPLICATING):
            reason, until = current.replication(self.electorate.quorum), self._announcing.proposed_again
        elif self._announcing.announcement and (agenda := self._blocked):
            reason, until = self._search.text(agenda, self.electorate.live_peers), self._search.at
        elif self._phase is Phase.RESTING:
            until = self._pace.next_opening
            if self._pace.is_over:
                reason = "waiting for another node to take over"
            elif self.agenda is None:
                reason, until = "waiting for a study: p2pfl-node study list", None
        return do.Waiting(reason, self._since, until if until is not None and math.isfinite(until) else None)

    # --- events of consensus -----------------------------------------------------------------------------------------

    def lead(self, term: Term, agenda: Agenda | None, now: Monotonic) -> list[do.AggregatorAction]:
        """This node leads, and all is known here that was committed before."""
        self._term, self._chair = term, self._chair_of(term)
        self._handing_over = False
        self._search.begin()
        self._turn(agenda)
        self._make_key(now)
        return self._advance(now)

    def turn_to(self, agenda: Agenda | None, now: Monotonic) -> list[do.AggregatorAction]:
        """Another study is to be trained, or none. An open round is given up.

        To be called only while ``may_turn``, or when this leader's proposal is void because its study was deleted.
        """
        is_given_up = self._current is not None
        self._turn(agenda)
        if is_given_up:
            self._make_key(now)  # the participants have receipts under the old one
        else:
            self._enter(self._phase, now)
        return self._advance(now)

    def _turn(self, agenda: Agenda | None) -> None:
        """Begin with a study at once."""
        self.agenda = agenda
        self._current = self.rollback = None
        self._pace.begin()
        if agenda is not None:
            self._pace.interval_s = agenda.study.rounds.interval_s
            self.electorate.study = agenda.study
            self._transfer.learn(agenda.first.model_bytes)

    def stop(self, now: Monotonic) -> list[do.AggregatorAction]:
        """This node leads no more: give up what is under way and sleep (invariant 6)."""
        self.agenda = self._current = self.rollback = self._announcing.announcement = None
        self._handing_over = False
        self._enter(Phase.INACTIVE, now)
        return self._advance(now)

    def committed(self, model: GlobalModel, agenda: Agenda | None, now: Monotonic) -> list[do.AggregatorAction]:
        """A global model was committed, or a tally. While this node leads, only its own models can be.

        ``agenda``: what comes next.
        """
        self._pace.committed()
        before = self.agenda
        if self._phase is not Phase.INACTIVE:
            if agenda is None or agenda.study.name != model.study:
                self._turn(agenda)
            elif agenda.kind == "judge" or (before is not None and before.kind == "describe"):
                self._pace.begin()  # the next study waits for the tally; after a round of sums, training begins at once
            self.agenda, self._current = agenda, None
            if model.rolled_back_to is not None:
                self.rollback = None
            self._enter(Phase.RESTING, now)
            if self._announcing.round_done() and not self._handing_over:
                self._make_key(now)
        return self._advance(now)

    def locked(self, agenda: Agenda | None, now: Monotonic) -> list[do.AggregatorAction]:
        """The sum of the round's updates was committed: it is to be opened, whoever leads."""
        if self._phase is not Phase.INACTIVE:
            self.agenda, self._current = agenda, None
            self._enter(Phase.RESTING, now)
        return self._advance(now)

    def members_changed(
        self, members: frozenset[NodeName], now: Monotonic, liars: int = 0
    ) -> list[do.AggregatorAction]:
        """The voting members have changed: only the new ones are counted and waited for."""
        self.electorate.set_members(members, liars)
        if self._current is not None:
            self._current.absent = {node: why for node, why in self._current.absent.items() if node in members}
            self._current.stored_by &= members
        return self._advance(now)

    def proposal_refused(self, now: Monotonic) -> list[do.AggregatorAction]:
        """Consensus refused a proposal (leadership is moving, or its disk failed); it is made again later."""
        if self._phase is Phase.COMMITTING:
            self._enter(Phase.REPLICATING, now)
        return self._advance(now, may_propose=False)

    def hand_over(self, now: Monotonic) -> list[do.AggregatorAction]:
        """Open nothing new; answer with ``HandOver`` once no commit is under way. Open rounds are parked: the
        participants keep their updates for the next leader (invariant 5)."""
        self._handing_over = True
        return self._advance(now)

    def hand_over_declined(self, now: Monotonic) -> list[do.AggregatorAction]:
        """Consensus has nobody to hand over to (a cluster of one): lead on, with a fresh key as in a fresh term.

        The participants have receipts under the old key for the parked round, and would not deliver again.
        """
        if self._phase is Phase.RESTING:
            self._lead_on(now)
        return self._advance(now)

    def _lead_on(self, now: Monotonic) -> None:
        """Open the parked round again under a fresh key; after a pause if it has failed here."""
        self._pace.lead_on()
        self._make_key(now)

    def roll_back(
        self, target: GlobalModel, now: Monotonic, request: RequestId | None = None
    ) -> list[do.AggregatorAction]:
        """An operator asks that the model of an earlier entry, whose bytes are here, become the head again.

        It takes the place of the round that is open or to come; a round whose model is on its way is committed first.
        The participants forget what they trained for that round once the rollback is committed: its base is gone.
        """
        self.rollback = WayBack(target, ASKED_FOR, request)
        return self._advance(now)

    # --- events of the shells ----------------------------------------------------------------------------------------

    def key_ready(self, term: Term, key_id: bytes, public_key: bytes, now: Monotonic) -> list[do.AggregatorAction]:
        """The key pair for this term is there."""
        if term == self._term and self._phase is not Phase.INACTIVE:
            self._announcing.made(term, key_id, public_key, now)
        return self._advance(now)

    def live_changed(self, live: frozenset[NodeName], now: Monotonic) -> list[do.AggregatorAction]:
        """Other peers are live by heartbeat. A dead node is waited for no longer than it takes to notice."""
        self.electorate.set_live(live)
        return self._advance(now)

    def model_stored(self, digest: Digest, now: Monotonic) -> list[do.AggregatorAction]:
        """The bytes of a model are durable on this node."""
        if self._current is not None and self._current.digest == digest:
            self._current.stored_by |= self.electorate.me
        return self._advance(now)

    def models_dropped(self, digests: frozenset[Digest]) -> None:
        """Models are no longer on this node's disk; the head's bytes are asked for again."""
        if self.agenda is not None and self.agenda.base in digests:
            self._search.begin()
        if self._current is not None and self._current.digest in digests:
            self._current.stored_by.discard(self._node)

    def take(self, event: Event, now: Monotonic, *, of: tuple[Term, Round] | None = None) -> list[do.AggregatorAction]:
        """Something came for the exchange of the round under way; ``of``: its round."""
        current = self._current
        updates = None if current is None else current.updates
        if of is None or self._is_current(*of):
            if current is None or updates is None:
                self._actions += event.unwanted()
            else:
                self._actions += updates.take(event, now, is_open=self._phase is Phase.COLLECTING)
        return self._advance(now)

    def aggregated(self, term: Term, round_: Round, made: Made, now: Monotonic) -> list[do.AggregatorAction]:
        """The proposed model, the locked sum, or what ``BringBack`` asked for, is durable on this node."""
        current = self._round_in(Phase.AGGREGATING) or self._round_in(Phase.UNLOCKING)
        if current is not None and self._is_current(term, round_):
            current.judged = made.judged or current.judged
            current.samples = made.samples
            head = None if made.judged is None or current.is_tally else current.judged_head
            if head is not None and (back := self._way_back(head)) is not None:
                current.back = back
                self._actions.append(do.BringBack(self._term, round_, back.model.digest))
                self._enter(Phase.AGGREGATING, now)
                return self._advance(now)
            current.digest = made.digest
            # A quorum holds what is committed already: a tally names its base again.
            names_base = current.is_tally and not current.makes_lock
            current.stored_by |= self.electorate.members if names_base else self.electorate.me
            self._announcing.propose()
            self._enter(Phase.REPLICATING, now)
        return self._advance(now)

    def aggregation_failed(self, term: Term, round_: Round, reason: str, now: Monotonic) -> list[do.AggregatorAction]:
        """The round could not begin, or its model not be made, stored or judged: hand over to a node that can."""
        current = self._current
        if current is None or not self._is_current(term, round_):
            return self._advance(now)
        if self._phase is Phase.AGGREGATING and current.back is not None:
            text = f"can't go back to version {current.back.model.version} here: {reason}"
            self._actions.append(do.Note("error", f"{text}; choose another version: p2pfl-node model list"))
            self._current = self.rollback = None
            self._make_key(now)  # as after every parked round
        elif self._phase in (Phase.COLLECTING, Phase.AGGREGATING):
            self._current = None
            self._enter(Phase.RESTING, now)
            pause_s = self._pace.failed(now)
            what = "handing over" if pause_s is None else f"trying again in {pause_s:.0f} s"
            self._actions.append(do.Note("info", f"round {round_} can't be aggregated here: {reason}; {what}"))
            if pause_s is None:
                self._handing_over = True
            else:
                self._lead_on(now)
        return self._advance(now)

    def sum_spoilt(self, term: Term, round_: Round, reason: str, now: Monotonic) -> list[do.AggregatorAction]:
        """The committed sum doesn't give a valid model: the round ends with its base."""
        current = self._round_in(Phase.UNLOCKING)
        if current is not None and self._is_current(term, round_):
            self._withhold(current, reason, now)
        return self._advance(now)

    def told(self, member: NodeName, message: InTheOpen, now: Monotonic) -> list[do.AggregatorAction]:
        """A member says how it stands in a round. Ignored if it is about another round, or from a stranger."""
        current = self._current
        is_ours = member in self.electorate.members and self._is_current(message.term, message.round)
        if current is None or not is_ours:
            return self._advance(now)
        if isinstance(message, Stored):
            current.store(member, message.digest)
        else:
            current.hear(member, message)
        return self._advance(now)

    def tick(self, now: Monotonic) -> list[do.AggregatorAction]:
        """Time has passed."""
        return self._advance(now)

    # --- what follows from the state ---------------------------------------------------------------------------------

    def _advance(self, now: Monotonic, *, may_propose: bool = True) -> list[do.AggregatorAction]:
        if self._phase is not Phase.INACTIVE:
            if self._phase is Phase.PREPARING and self._is_able and not self._blocked:
                self._enter(Phase.RESTING, now)
            self._search_base(now)
            self._maybe_roll_back(now)
            if self._phase is Phase.RESTING and self._is_able and not self._blocked:
                self._maybe_open(now)
            if (current := self._round_in(Phase.UNLOCKING)) and now >= current.deadline:
                self._withhold(current, "too few members could help to open the sum in time", now)
            if current := self._round_in(Phase.COLLECTING):
                self._collect(current, now)
            if current := self._round_in(Phase.REPLICATING):
                self._replicate(current, now, may_propose=may_propose)
            self._maybe_hand_over(now)
            if self._announcing.is_due(now):
                self._say_again(now)
        actions, self._actions = self._actions, []
        return actions

    @property
    def _blocked(self) -> Agenda | None:
        """The agenda, if its base model is not here; else None."""
        return None if self.agenda is None or self.agenda.base in self._stored else self.agenda

    @property
    def _is_able(self) -> bool:
        """Whether this leader has its key, and is not handing over."""
        return self._announcing.announcement is not None and not self._handing_over

    def _search_base(self, now: Monotonic) -> None:
        """Ask for the bytes that the next round needs; also if they were lost in mid-round."""
        agenda = self.agenda if self._is_able else None
        if agenda is not None and (missing := [digest for digest in agenda.needs if digest not in self._stored]):
            self._actions += self._search.ask(agenda, missing[0], self.electorate.live_peers, now)

    def _maybe_open(self, now: Monotonic) -> None:
        agenda = self.agenda
        if agenda is not None and agenda.locked is not None:
            self._current = self._opened(agenda, now)
            self._enter(Phase.UNLOCKING, now)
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
        self._enter(Phase.COLLECTING, now)
        if updates.is_ready:
            self._say_again(now)

    def _opened(self, agenda: Agenda, now: Monotonic) -> Collected:
        deadline = Monotonic(now + agenda.study.rounds.deadline_s)
        return Collected(agenda, now, deadline, missed=self._pace.missed, members=len(self.electorate.members))

    def _maybe_roll_back(self, now: Monotonic) -> None:
        """Give up the open round for the rollback that was asked for. A node that hands over begins no rollback."""
        target, agenda = self.rollback, self.agenda
        is_leaving = self._handing_over or self._pace.is_over
        # Also while the head's bytes are missing: if they are lost everywhere, only a rollback helps.
        waits = self._phase is Phase.PREPARING and self._announcing.announcement is not None
        may_begin = waits or self._phase in (Phase.RESTING, Phase.COLLECTING)
        if target is not None and agenda is not None and agenda.head is not None and may_begin and not is_leaving:
            self._bring_back(agenda, target.model.digest, now, target)

    def _bring_back(self, agenda: Agenda, digest: Digest, now: Monotonic, back: WayBack | None = None) -> None:
        """Commit a model that is here already, in the place of a round."""
        members = len(self.electorate.members)
        self._current = Collected(agenda, now, now, back=back, members=members, judged=agenda.judged)
        self._actions.append(do.BringBack(self._term, agenda.round, digest))
        self._enter(Phase.AGGREGATING, now)

    def _withhold(self, current: Collected, reason: str, now: Monotonic) -> None:
        """End a round with its base: what its sites have trained is lost, and never masked again.

        A study's last model stays without a judgement.
        """
        agenda, back = replace(current.agenda, locked=None), None
        if agenda.kind == "judge":
            self._actions.append(do.Note("warning", f"nobody can tell how good the study's last model is: {reason}"))
        elif agenda.head is not None:
            back = WayBack(agenda.head, reason)
        self._bring_back(agenda, agenda.base, now, back)

    def _make_key(self, now: Monotonic) -> None:
        """Ask for a fresh key; no round opens until it is there."""
        self._actions.append(self._announcing.renew(self._term))
        self._enter(Phase.PREPARING, now)

    def _collect(self, current: Collected, now: Monotonic) -> None:
        if current.updates is None:
            return
        gathered = current.updates.look(current, now)
        self._actions += gathered.actions
        if gathered.is_news:
            self._say_again(now)
        if gathered.outcome is Outcome.ENOUGH:
            current.members = len(self.electorate.members)
            current.missing = current.updates.missing(current)
            self._actions.append(do.Aggregate(self._term, current.round))
            self._enter(Phase.AGGREGATING, now)
        elif gathered.outcome is Outcome.TOO_FEW:
            self._open_anew(current, now)

    def _open_anew(self, current: Collected, now: Monotonic) -> None:
        """The deadline came before the quorum: open the round again under fresh keys, and have the updates sent again.

        A node that lost its state can't have a second token under the old key, and the quorum may need its update.
        """
        if (back := self._way_on(self.electorate.able(current))) is not None:
            self._bring_back(current.agenda, back.model.digest, now, back)
            return
        self._actions.append(do.Note("warning", current.shortfall(self.electorate.updates_needed)))
        self._pace.missed += 1
        self._current = None
        self._lead_on(now)

    def _replicate(self, current: Collected, now: Monotonic, *, may_propose: bool) -> None:
        if len(current.stored_by) >= self.electorate.quorum and may_propose:
            if current.makes_lock:
                self._actions.append(do.ProposeSum(current.as_locked_sum(self._term, self._node, now)))
            else:
                if (masked := current.agenda.locked) is not None:
                    self._first_proposals = {masked.roster: self._first_proposals.get(masked.roster, now)}
                self._actions.append(do.Propose(current.as_global_model(self._term, self._node, now, self.key_id)))
            self._enter(Phase.COMMITTING, now)
        self._actions += self._announcing.say_proposed(current, self.electorate, now)

    def _maybe_hand_over(self, now: Monotonic) -> None:
        may_leave = Phase.PREPARING, Phase.RESTING, Phase.COLLECTING, Phase.UNLOCKING
        if self._handing_over and self._phase in may_leave:
            self._handing_over = False
            self._current = self.rollback = None
            self._pace.end()
            self._enter(Phase.RESTING, now)
            self._actions.append(do.HandOver())

    def _chair_of(self, term: Term) -> Chair:
        announcing = self._announcing
        return Chair(announcing.cluster, self._node, term, self.electorate, self._transfer, itertools.count(1))

    def _round_in(self, phase: Phase) -> Collected | None:
        """Return the round under way, if it is in this phase."""
        return self._current if self._phase is phase else None

    def _is_current(self, term: Term, round_: Round) -> bool:
        return term == self._term and self._current is not None and self._current.round == round_

    def _say_again(self, now: Monotonic) -> None:
        """Say the key and the open round to all; both are idempotent."""
        self._actions += self._announcing.say(self._round_in(Phase.COLLECTING), self.electorate, now)

    def _enter(self, phase: Phase, now: Monotonic) -> None:
        self._phase, self._since = phase, now
