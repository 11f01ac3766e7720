"""One node's decisions, pure: the studies and the two sides of a round, driven by what consensus says."""

from collections import Counter
from collections.abc import Collection, Sequence

import msgspec

from appliance import __version__
from appliance.common.absence import listed
from appliance.common.errors import OperatorError, RemoteError, StateError
from appliance.common.ids import Digest, Monotonic, NodeName, RequestId, Term, Version
from appliance.common.model_metadata import GlobalModel, MaskedSum
from appliance.common.settings import Consensus, Models
from appliance.common.study import Study
from appliance.exchange.factory import gathering_for, givings
from appliance.exchange.secagg.cohort_validation import LocalView, problems_with
from appliance.protocol.messages import LeaderKeyAnnouncement, LeaderStatement, ModelStoredAck, RoundAnnouncement
from appliance.protocol.requests import CommittedChange, ProtocolUpgrade
from appliance.protocol.secagg_messages import Cohort
from appliance.raft.membership import membership_of
from appliance.raft.messages import Entry
from appliance.raft.ready import Role
from appliance.rounds.actions import Action, FetchModel, LogMessage, ObtainModel, RemoveModels, SendToLeader
from appliance.rounds.aggregator import Aggregator
from appliance.rounds.aggregator_state import AggregatorPhase, RollbackTarget
from appliance.rounds.best_model import EvaluatedModel
from appliance.rounds.exchange import FinishedUpdate
from appliance.rounds.lineage import Lineage
from appliance.rounds.participant import Participant
from appliance.rounds.participant_state import TrainerStatus
from appliance.rounds.plan import RoundPlan
from appliance.rounds.scheduler import AutoApprover, ModelPrefetcher, StudyScheduler, told
from appliance.rounds.studies import Studies, StudyState
from appliance.rounds.timing import TransferTimeEstimate

_NO_LINEAGE = Lineage()

_TOO_OLD = f"a later version than {__version__} wrote it: upgrade this node"


class NodeCore:
    """What a node does on each event of consensus and of the mesh. Opens no socket, reads no clock, starts no thread.

    The shell passes events in and carries the returned actions out in their order. Events of the aggregator's and of
    the participant's own work go straight to ``aggregator`` and ``participant``.
    """

    def __init__(
        self,
        *,
        node: NodeName,
        cluster: str,
        members: frozenset[NodeName],
        consensus: Consensus,
        key_rounds: int,
        term: Term,
        kept: FinishedUpdate | None,
        stored: frozenset[Digest],
        now: Monotonic,
        model_bytes: int = 0,
        models: Models = Models(),  # noqa: B008 - frozen
        accepts_all: bool = False,
        joins: bool = False,
    ) -> None:
        """Begin as a follower with what the disk holds: the term, a kept update, the models whose bytes are there.

        Args:
            model_bytes: length of the models that are there.
            models: which ones stay on disk.
            accepts_all: this site approves every study.
            joins: this node is new in a cluster that is there already.
        """
        self.node = node
        self._rule = models
        self.period_s = consensus.period_s
        self._stored = set(stored)
        self._undecided: dict[Digest, Term] = dict.fromkeys(stored, term)
        self.pinned: Counter[Digest] = Counter()
        """Models that stay here though nothing committed names them yet; and how many studies will begin with each."""
        self.studies = Studies()
        self._turns = StudyScheduler(members)
        self._accepting = AutoApprover(node) if accepts_all else None
        self.transfer = transfer = TransferTimeEstimate(model_bytes)
        self._ahead = ModelPrefetcher(transfer)
        self.participant = Participant(kept, self._stored, now, transfer=transfer, givings=givings(transfer))
        self.aggregator = Aggregator(
            node,
            cluster,
            members,
            self._stored,
            transfer=transfer,
            key_rounds=key_rounds,
            way_back=self._way_back,
            way_on=self._way_on,
            gather=gathering_for,
        )
        self.role = Role.FOLLOWER
        self.term = term
        self.leader: NodeName | None = None
        self.leader_since = now
        """Since when ``leader`` holds: how long it has led, or how long there has been none."""
        self._rejected_round = -1
        self.advanced_at = now
        """When this node applied the latest model or masked sum."""
        self._resigning = False
        self.joins = joins
        """This node waits to be let into the cluster for the first time."""
        self.is_member = not joins
        """Whether this node is a member, with a vote or about to get one."""
        self.member_since = now
        """When ``is_member`` changed last."""

    @property
    def lineage(self) -> Lineage:
        """The lineage of the study that trained last; an empty one before the first."""
        return _NO_LINEAGE if self.studies.present is None else self.studies.present.lineage

    @property
    def present_study(self) -> Study | None:
        """The study whose round is open, or else the one that trained last."""
        opening = self.participant.opening
        found = self.studies.by_name.get(opening.study) if opening else self.studies.present
        return None if found is None else found.study

    @property
    def stored(self) -> frozenset[Digest]:
        """The models whose bytes are durable on this node."""
        return frozenset(self._stored)

    @property
    def is_leading(self) -> bool:
        """Tell whether this node is the aggregator: leader, and its term's first entry is committed."""
        return self.aggregator.phase is not AggregatorPhase.INACTIVE

    def needed_sites(self, study: StudyState) -> int:
        """Return how many sites a study needs in each round."""
        return self._turns.needed(study)

    def period_left_s(self, now: Monotonic) -> float | None:
        """Return the seconds until this leader resigns; None on the others."""
        return max(0.0, self.leader_since + self.period_s - now) if self.role is Role.LEADER else None

    # --- events of consensus -----------------------------------------------------------------------------------------

    def role_changed(self, role: Role, term: Term, leader: NodeName | None, now: Monotonic) -> list[Action]:
        """This node's role, its term, or the leader that it knows of has changed."""
        if (term, leader) == (self.term, self.leader) and role is self.role:
            return []
        actions: list[Action] = []
        changed = (term, leader) != (self.term, self.leader)
        if self.is_leading and (role is not Role.LEADER or term != self.term):
            actions += self.aggregator.stop(now)
        if changed and (leader is not None or self.leader is not None):
            self.leader_since = now
        self.role, self.term, self.leader = role, term, leader
        if changed:
            self._resigning = False
            actions += self.participant.leader_changed(now)
        return actions

    def members_changed(
        self, voters: frozenset[NodeName], now: Monotonic, *, is_member: bool, liars: int = 0
    ) -> list[Action]:
        """The cluster's members have changed.

        Args:
            is_member: this node is one of them, and neither removed nor yet to join.
            liars: how many of them may lie.
        """
        self._turns.members = voters
        actions: list[Action] = list(self.aggregator.members_changed(voters, now, liars))
        if is_member is not self.is_member:
            self.is_member, self.member_since = is_member, now
            self.joins = False
            # Nobody talks to a removed node any more: what the leader said last must not keep it waiting.
            actions += self.participant.leader_changed(now)
        return actions

    def snapshot(self) -> bytes:
        """Return the state that follows from the committed entries so far."""
        return self.studies.encode()

    def restore(self, state: bytes, now: Monotonic) -> list[Action]:
        """Take in what ``snapshot`` returned, here or on the leader, in place of all committed entries so far."""
        try:
            self.studies = Studies.decode(state)
        except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
            raise StateError(f"the snapshot of consensus can't be read here ({error}); {_TOO_OLD}") from None
        models = [model for found in self.studies.by_name.values() for model in found.lineage.entries]
        self._decided(max((model.term for model in models), default=0), {model.digest for model in models})
        # The model of the kept update's round matters: its ``key_id`` shows whether the update counted.
        update = self.participant.kept
        kept = [model for model in models if update is not None and model.round == update.round]
        actions = [action for model in kept for action in self.participant.committed(model, now)]
        # The newest round may be that of a study that was deleted.
        actions += self.participant.round_over(self.studies.next_round - 1, b"", now)
        return [*actions, self._remove_old_models()]

    def entries_committed(self, entries: Sequence[Entry], now: Monotonic) -> list[Action]:
        """Consensus committed these entries, in this order."""
        actions: list[Action] = []
        before, studies = self.lineage.head, set(self.studies.by_name)
        for entry in entries:
            if entry.kind == "data":
                actions += self._committed(entry, now)
            elif entry.kind == "members":
                membership = membership_of(entry)
                self.studies.members_changed(membership.names, membership.learners)
            elif entry.kind == "leads" and self.role is Role.LEADER and entry.term == self.term:
                actions += self.aggregator.lead(self.term, self._agenda(now), now)
                if self._resigning:
                    actions += self.aggregator.hand_over(now)
        # Only now: a later entry may need a model that an earlier one had deleted. After a restart, both come at once.
        if self.lineage.head is not before or studies - self.studies.by_name.keys():
            actions.append(self._remove_old_models())
        return [*actions, *self._turn(now)]

    def _committed(self, entry: Entry, now: Monotonic) -> list[Action]:
        found = self._whole(entry)
        if isinstance(found, ProtocolUpgrade):
            self.studies.upgrade(found)
            return [
                LogMessage("info" if self.leader else "debug", f"the cluster uses protocol {self.studies.protocol}")
            ]
        if found is None or isinstance(found, CommittedChange):
            return [] if found is None else self._changed(found, now)
        model, is_ours = found, self.is_leading and entry.term == self.term
        if not (self.studies.lock(model) if isinstance(model, MaskedSum) else self.studies.add(model)):
            note = f"what the leader of term {model.term} proposed for round {model.round} does not follow: left out"
            # This leader works on that model's study, which was deleted meanwhile.
            if not is_ours or model.round < self.studies.next_round:
                return [LogMessage("info", note)]
            turned = self.aggregator.turn_to(self._agenda(now), now)
            return [LogMessage("info", note), *turned, self._remove_old_models()]
        self.advanced_at = now
        if isinstance(model, MaskedSum):  # from now on, it alone may be opened
            self._undecided.pop(model.digest, None)
            return list(self.aggregator.locked(self._agenda(now), now))
        # A leader proposes one model at a time: once one is committed, its others so far never will be.
        self._decided(entry.term + 1 if is_ours else entry.term, {model.digest})
        return [*self.aggregator.committed(model, self._agenda(now), now), *self.participant.committed(model, now)]

    def _whole(self, entry: Entry) -> GlobalModel | MaskedSum | CommittedChange | ProtocolUpgrade | None:
        try:
            return self.studies.read(entry.data)
        except RemoteError as error:
            # To leave out what others may be able to read would fork the lineage (invariant 2).
            raise StateError(
                f"entry {entry.index} of the consensus log can't be read here ({error}); {_TOO_OLD}"
            ) from None

    def on_own_proposal_rejected(self, reason: str, now: Monotonic) -> list[Action]:
        """This leader's model or sum is invalid by now, for example because its study is being deleted."""
        if self.aggregator.phase is not AggregatorPhase.COMMITTING:
            return []
        is_repeated, self._rejected_round = self._rejected_round == self.studies.next_round, self.studies.next_round
        text = f"the result of round {self.studies.next_round} is not proposed: {reason}"
        note = LogMessage("warning" if is_repeated else "info", text)
        return [note, *self.aggregator.turn_to(self._agenda(now), now), self._remove_old_models()]

    def _changed(self, entry: CommittedChange, now: Monotonic) -> list[Action]:
        """A study was started, approved, paused and so on; or that is refused, or was done before."""
        if not self.studies.apply(entry):
            return []
        self._admit()
        # Without a leader, the entry comes from this node's own log after a restart: no news.
        return [LogMessage("info" if self.leader else "debug", told(entry), entry.at), *self.participant.tick(now)]

    def _admit(self) -> None:
        """Let this site take part in the study whose round is open, or keep it out."""
        opening = self.participant.opening
        if opening is not None:
            self.participant.exclude(self.studies.keeps_out(opening.study, self.node))

    def _agenda(self, now: Monotonic) -> RoundPlan | None:
        """Return what this node works on next, if it leads."""
        return self._turns.agenda(self.studies, self.aggregator.agenda, now)

    def _turn(self, now: Monotonic) -> list[Action]:
        """On the leader: turn to the study whose turn it is."""
        if not self.is_leading or not self.aggregator.may_turn:
            return []
        present = self.aggregator.agenda
        actions: list[Action] = []
        if present is not None and (why := self.aggregator.stuck(now)):
            self._turns.put_off(present.study.name, now)
            text = f"the study {present.study.name} can't go on, so the next one takes its turn: {why}"
            actions.append(LogMessage("warning", text))
        agenda = self._agenda(now)
        return [] if agenda == present else [*actions, *self.aggregator.turn_to(agenda, now)]

    def trainer_changed(self, standing: TrainerStatus, now: Monotonic) -> list[Action]:
        """This site's trainer has come or gone, or trains something else than before."""
        return list(self.participant.trainer_changed(standing.missing, now))

    def _decided(self, term: Term, committed: Collection[Digest]) -> None:
        """Entries up to one of ``term`` are committed: what may yet be committed is of that term, or later.

        A model stored in term T is proposed in term T. Once an entry of a later term is committed, an entry of T that
        is not before it never will be (Raft, section 5.4: terms in a log never fall), so the model is decided.
        """
        self._undecided = {d: t for d, t in self._undecided.items() if t >= term and d not in committed}

    def _remove_old_models(self) -> RemoveModels:
        """Say which models may go: all but those to be kept, and the proposed models that may yet be committed."""
        wanted = self.studies.kept(self._rule).union(self._undecided, self.pinned, self.aggregator.needs)
        old = frozenset(self._stored) - wanted
        self.models_dropped(old)
        return RemoveModels(old)

    # --- events of the mesh and of the operator -----------------------------------------------------------------------

    def leader_said(self, statement: LeaderStatement, now: Monotonic, *, with_body: bool) -> list[Action]:
        """A statement with a valid signature came. Only what the leader of the present term says is followed."""
        if (statement.leader, statement.term) != (self.leader, self.term):
            return []
        if isinstance(statement, LeaderKeyAnnouncement):
            return list(self.participant.announced(statement, now))
        if isinstance(statement, RoundAnnouncement):
            return self._opened(statement, now)
        if isinstance(statement, Cohort):
            return []  # the exchange looks at it
        if statement.leader == self.node:
            return []
        return self._promise(self.participant.proposed(statement, now, with_body=with_body))

    def _opened(self, opening: RoundAnnouncement, now: Monotonic) -> list[Action]:
        found = self.studies.by_name.get(opening.study)
        if found is None:
            return []  # consensus has yet to tell of this study; the leader says the round again each second
        if (opening.sealed is None) != (found.study.privacy.exchange == "sum"):
            raise RemoteError(f"round: its updates are not to come together as the study {opening.study} says")
        self.participant.learn(found.study)
        self.transfer.learn(found.first.model_bytes)
        self.participant.exclude(self.studies.keeps_out(opening.study, self.node))
        return list(self.participant.opened(opening, now))

    def problem_with(self, roster: Cohort) -> str | None:
        """Return why a roster is not valid; None if it is; empty if it can't tell yet."""
        if roster.study not in self.studies.by_name or roster.round > self.studies.next_round:
            return ""
        voters, liars = frozenset(self._turns.members), self.aggregator.electorate.liars
        here = LocalView(self.node, voters, self.studies, self.participant.kept, liars)
        return next(problems_with(roster, here), None)

    def model_stored(self, digest: Digest, now: Monotonic) -> list[Action]:
        """A model's bytes are durable on this node."""
        if digest not in self._stored:
            self._stored.add(digest)
            if digest not in self.studies.kept(self._rule):
                self._undecided[digest] = self.term
        return [
            *self.aggregator.model_stored(digest, now),
            *self._promise(self.participant.model_stored(digest, now)),
        ]

    def _promise(self, actions: Sequence[Action]) -> list[Action]:
        """Keep each model that this node reports as stored until it is decided, even if it was here long before.

        Else entries that this node has yet to hear of might make a rollback's model too old to keep.
        """
        for action in actions:
            if isinstance(action, SendToLeader) and isinstance(action.message, ModelStoredAck):
                self._undecided[action.message.digest] = self.term
        return list(actions)

    def models_dropped(self, digests: frozenset[Digest]) -> None:
        """Models are no longer on disk: too old, or found damaged."""
        self._stored -= digests
        self._undecided = {digest: term for digest, term in self._undecided.items() if digest not in digests}
        self.aggregator.models_dropped(digests)

    def _way_back(self, head: EvaluatedModel) -> RollbackTarget | None:
        """Return the best model if the head, which was judged just now, is too much worse."""
        agenda = self.aggregator.agenda
        found = None if agenda is None else self.studies.by_name.get(agenda.study.name)
        best = None if found is None else found.lineage.best
        if found is None or best is None or best[0].digest not in self._stored:
            return None
        why = found.lineage.race.fallen(head, found.study.aggregation.most_drop)
        return RollbackTarget(best[0], why) if why else None

    def _way_on(self, able: Collection[NodeName]) -> RollbackTarget | None:
        """Return the newest model on which these sites may train alone, if they may not on the study's newest one.

        Two sums on one model, with and without a site, would tell what this site counts.
        """
        agenda = self.aggregator.agenda
        missing = set() if agenda is None else set(agenda.sites or ()) - set(able)
        if agenda is None or agenda.head is None or agenda.kind == "judge" or not missing:
            return None
        found = self.studies.by_name[agenda.study.name]
        for model in reversed(found.lineage.models):
            is_here = model.digest in self._stored and model.digest != agenda.base
            if is_here and set(able).issuperset(found.summed.get(model.digest, ())):
                why = f"on version {agenda.head.version}, nobody can train again without {listed(missing)}"
                return RollbackTarget(model, why[:300])
        return None

    def roll_back(self, version: Version, now: Monotonic, request: RequestId | None = None) -> list[Action]:
        """An operator asks that an earlier model become the head again. Raises OperatorError."""
        return list(self.aggregator.roll_back(self.rollback_target(version), now, request))

    def rollback_target(self, version: Version) -> GlobalModel:
        """Return the entry of a version. Raises OperatorError if this leader can't roll back to it."""
        target, head = self.lineage.at(version), self.lineage.head
        if target is None or head is None:
            raise OperatorError(f"version {version} is not in the lineage; see p2pfl-node model list")
        if target.digest == head.digest:
            raise OperatorError(f"version {head.version}, the newest, has the bytes of version {version} already")
        if target.digest not in self._stored:
            raise OperatorError(f"the bytes of version {version} are not on this node; see p2pfl-node model list")
        if not self.is_leading or self._resigning:
            raise OperatorError("leadership is moving just now; try again in some seconds")
        if self.aggregator.agenda is None or self.aggregator.agenda.study.name != head.study:
            raise OperatorError(f"the study {head.study} does not train now; see p2pfl-node study list")
        if self.aggregator.rollback is not None:
            raise OperatorError(f"a rollback to version {self.aggregator.rollback.model.version} is under way")
        return target

    def resign(self, now: Monotonic) -> list[Action]:
        """Hand over as soon as nothing is half done: the period is over, an operator asked, or the node stops."""
        if self._resigning or self.role is not Role.LEADER:
            return []
        self._resigning = True
        return list(self.aggregator.hand_over(now)) if self.is_leading else []  # else after its first entry

    def hand_over_declined(self, now: Monotonic) -> list[Action]:
        """Consensus has nobody to hand over to: lead for another period."""
        if not self.is_leading:
            return []
        self._resigning = False
        self.leader_since = now
        return list(self.aggregator.hand_over_declined(now))

    def tick(self, now: Monotonic) -> list[Action]:
        """Time has passed."""
        actions: list[Action] = []
        if self.period_left_s(now) == 0.0:
            actions += self.resign(now)
        if self._accepting is not None and self.leader is not None and self.is_member:
            actions += self._accepting.ask(self.studies, now)
        actions += self._look_ahead(now)
        return [*actions, *self._turn(now), *self.aggregator.tick(now), *self.participant.tick(now)]

    def _look_ahead(self, now: Monotonic) -> list[Action]:
        """Get the first models of the studies to come.

        The leader asks the sites that started them, and the others ask the leader.
        """
        is_reachable = self.participant.announcement is not None and self.is_member
        if not is_reachable or not self._ahead.is_due(self.studies.next_round, now):
            return []
        coming = self._ahead.next(self._turns.able(self.studies), self._stored, self._agenda(now))
        if coming is None:
            return []
        digest = coming.first.digest
        return [ObtainModel(digest, coming.by) if self.is_leading else FetchModel(digest)]
