"""The node's sans-I/O core: drives the studies, the aggregator and the participant from consensus events."""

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

_TOO_OLD = f"it was written by a version newer than {__version__}: upgrade this node"


class NodeCore:
    """Turns consensus and mesh events into actions. Opens no socket, reads no clock and starts no thread.

    The dispatcher feeds events in and executes the returned actions in order. Results of the aggregator's and the
    participant's own jobs go directly to ``aggregator`` and ``participant``.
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
        """Start as a follower from the persisted state: the term, the pending update and the stored models.

        Args:
            model_bytes: size of the stored models.
            models: the retention policy for models on disk.
            auto_approve: whether this site approves every study.
            is_joining: whether this node is joining an existing cluster.
        """
        self.node = node
        self._rule = models
        self.period_s = consensus.period_s
        self._stored = set(stored)
        self._undecided: dict[Digest, Term] = dict.fromkeys(stored, term)
        self.pinned: Counter[Digest] = Counter()
        """Reference counts of models kept for studies that are starting. No committed entry refers to them yet."""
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
        """When ``leader`` last changed: the start of its leadership, or of the time without a leader."""
        self._rejected_round = -1
        self.advanced_at = now
        """When this node applied the latest model or masked sum."""
        self._resigning = False
        self.joins = joins
        """Whether this node is waiting to be added to the cluster for the first time."""
        self.is_member = not joins
        """Whether this node is a voter or a learner."""
        self.member_since = now
        """When ``is_member`` last changed."""

    @property
    def lineage(self) -> Lineage:
        """The lineage of the most recently trained study; empty before the first study."""
        return _NO_LINEAGE if self.studies.present is None else self.studies.present.lineage

    @property
    def present_study(self) -> Study | None:
        """The study whose round is open, or else the most recently trained one."""
        opening = self.participant.opening
        found = self.studies.by_name.get(opening.study) if opening else self.studies.present
        return None if found is None else found.study

    @property
    def stored(self) -> frozenset[Digest]:
        """The digests of the models that are durably stored on this node."""
        return frozenset(self._stored)

    @property
    def is_leading(self) -> bool:
        """Whether this node is the aggregator: it is the leader, and the first entry of its term is committed."""
        return self.aggregator.phase is not AggregatorPhase.INACTIVE

    def needed_sites(self, study: StudyState) -> int:
        """Return how many sites a study needs in each round."""
        return self._turns.needed(study)

    def period_left_s(self, now: Monotonic) -> float | None:
        """Return the seconds until this leader resigns; None if this node is not the leader."""
        return max(0.0, self.leader_since + self.period_s - now) if self.role is Role.LEADER else None

    # --- consensus events --------------------------------------------------------------------------------------------

    def role_changed(self, role: Role, term: Term, leader: NodeName | None, now: Monotonic) -> list[Action]:
        """Handle a change of this node's role, its term or the known leader."""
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
        """Handle a membership change.

        Args:
            is_member: False if this node has been removed or has not joined yet.
            max_faulty: the number of Byzantine nodes that the cluster tolerates.
        """
        self._turns.members = voters
        actions: list[Action] = list(self.aggregator.members_changed(voters, now, liars))
        if is_member is not self.is_member:
            self.is_member, self.member_since = is_member, now
            self.joins = False
            # A removed node receives no more messages, so it must stop waiting on the leader's last announcement.
            actions += self.participant.leader_changed(now)
        return actions

    def snapshot(self) -> bytes:
        """Serialize the state that results from all committed entries."""
        return self.studies.encode()

    def restore(self, state: bytes, now: Monotonic) -> list[Action]:
        """Replace the state with a result of ``snapshot``, taken on this node or on the leader."""
        try:
            self.studies = Studies.decode(state)
        except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
            raise StateError(f"can't read the consensus snapshot ({error}); {_TOO_OLD}") from None
        models = [model for found in self.studies.by_name.values() for model in found.lineage.entries]
        self._decided(max((model.term for model in models), default=0), {model.digest for model in models})
        # Replay the model of the pending update's round: its ``key_id`` shows whether the update was included.
        update = self.participant.kept
        kept = [model for model in models if update is not None and model.round == update.round]
        actions = [action for model in kept for action in self.participant.committed(model, now)]
        # The latest round may belong to a deleted study.
        actions += self.participant.round_over(self.studies.next_round - 1, b"", now)
        return [*actions, self._remove_old_models()]

    def entries_committed(self, entries: Sequence[Entry], now: Monotonic) -> list[Action]:
        """Apply committed entries in log order."""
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
        # Prune after the whole batch: a later entry may need a model that an earlier one made obsolete. After a
        # restart, both arrive in the same batch.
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
            note = (
                f"ignoring the entry for round {model.round} from term {model.term}: "
                "it does not extend the study's lineage"
            )
            # If this leader proposed it for a round that is still to come, its study was deleted in the meantime.
            if not is_ours or model.round < self.studies.next_round:
                return [LogMessage("info", note)]
            turned = self.aggregator.turn_to(self._agenda(now), now)
            return [LogMessage("info", note), *turned, self._remove_old_models()]
        self.advanced_at = now
        if isinstance(model, MaskedSum):  # once it is committed, no other sum may be unmasked
            self._undecided.pop(model.digest, None)
            return list(self.aggregator.locked(self._agenda(now), now))
        # A leader proposes one model at a time: once one is committed, its earlier proposals never will be.
        self._decided(entry.term + 1 if is_ours else entry.term, {model.digest})
        return [*self.aggregator.committed(model, self._agenda(now), now), *self.participant.committed(model, now)]

    def _whole(self, entry: Entry) -> GlobalModel | MaskedSum | CommittedChange | ProtocolUpgrade | None:
        try:
            return self.studies.read(entry.data)
        except RemoteError as error:
            # Skipping an entry that other nodes may be able to decode would fork the lineage (invariant 2).
            raise StateError(f"can't read entry {entry.index} of the consensus log ({error}); {_TOO_OLD}") from None

    def on_own_proposal_rejected(self, reason: str, now: Monotonic) -> list[Action]:
        """Abandon this leader's model or masked sum, which has become invalid (say, its study is being deleted)."""
        if self.aggregator.phase is not AggregatorPhase.COMMITTING:
            return []
        is_repeated, self._rejected_round = self._rejected_round == self.studies.next_round, self.studies.next_round
        text = f"not proposing the result of round {self.studies.next_round}: {reason}"
        note = LogMessage("warning" if is_repeated else "info", text)
        return [note, *self.aggregator.turn_to(self._agenda(now), now), self._remove_old_models()]

    def _changed(self, entry: CommittedChange, now: Monotonic) -> list[Action]:
        """Apply a change such as starting, approving or pausing a study. Rejected and duplicate changes do nothing."""
        if not self.studies.apply(entry):
            return []
        self._admit()
        # Without a leader, the entry is being replayed from the local log after a restart, so log it at debug level.
        return [LogMessage("info" if self.leader else "debug", told(entry), entry.at), *self.participant.tick(now)]

    def _admit(self) -> None:
        """Update whether this site is excluded from the study whose round is open."""
        opening = self.participant.opening
        if opening is not None:
            self.participant.exclude(self.studies.keeps_out(opening.study, self.node))

    def _agenda(self, now: Monotonic) -> RoundPlan | None:
        """Return the plan of the next round that this node would run as the aggregator."""
        return self._turns.agenda(self.studies, self.aggregator.agenda, now)

    def _turn(self, now: Monotonic) -> list[Action]:
        """On the leader: switch to the study that the scheduler selects."""
        if not self.is_leading or not self.aggregator.may_turn:
            return []
        present = self.aggregator.agenda
        actions: list[Action] = []
        if present is not None and (why := self.aggregator.stuck(now)):
            self._turns.put_off(present.study.name, now)
            text = f"study {present.study.name} is blocked, switching to the next study: {why}"
            actions.append(LogMessage("warning", text))
        agenda = self._agenda(now)
        return [] if agenda == present else [*actions, *self.aggregator.turn_to(agenda, now)]

    def trainer_changed(self, standing: TrainerStatus, now: Monotonic) -> list[Action]:
        """Handle a change in the availability of this site's trainer or of its task."""
        return list(self.participant.trainer_changed(standing.missing, now))

    def _decided(self, term: Term, committed: Collection[Digest]) -> None:
        """Stop tracking models that are committed, or were stored before ``term`` and so never will be.

        A model stored in term T is proposed in term T. Once an entry of a later term is committed, an entry of T that
        does not precede it can never be committed (Raft, section 5.4: terms in a log never decrease).
        """
        self._undecided = {d: t for d, t in self._undecided.items() if t >= term and d not in committed}

    def _remove_old_models(self) -> RemoveModels:
        """Remove all models except those still needed or retained, and proposals that may yet be committed."""
        wanted = self.studies.kept(self._rule).union(self._undecided, self.pinned, self.aggregator.needs)
        old = frozenset(self._stored) - wanted
        self.models_dropped(old)
        return RemoveModels(old)

    # --- mesh and operator events ------------------------------------------------------------------------------------

    def leader_said(self, statement: LeaderStatement, now: Monotonic, *, with_body: bool) -> list[Action]:
        """Handle a statement with a verified signature. Ignore it unless it is from the current term's leader."""
        if (statement.leader, statement.term) != (self.leader, self.term):
            return []
        if isinstance(statement, LeaderKeyAnnouncement):
            return list(self.participant.announced(statement, now))
        if isinstance(statement, RoundAnnouncement):
            return self._opened(statement, now)
        if isinstance(statement, Cohort):
            return []  # handled by the secure aggregation handler
        if statement.leader == self.node:
            return []
        return self._promise(self.participant.proposed(statement, now, with_body=with_body))

    def _opened(self, opening: RoundAnnouncement, now: Monotonic) -> list[Action]:
        found = self.studies.by_name.get(opening.study)
        if found is None:
            return []  # the study is not committed here yet; the leader repeats the announcement every second
        if (opening.sealed is None) != (found.study.privacy.exchange == "sum"):
            raise RemoteError(f"round: the announced exchange does not match that of study {opening.study}")
        self.participant.learn(found.study)
        self.transfer.learn(found.first.model_bytes)
        self.participant.exclude(self.studies.keeps_out(opening.study, self.node))
        return list(self.participant.opened(opening, now))

    def problem_with(self, roster: Cohort) -> str | None:
        """Return the reason why a cohort is invalid, None if it is valid, or "" if this node can't tell yet."""
        if roster.study not in self.studies.by_name or roster.round > self.studies.next_round:
            return ""
        voters, liars = frozenset(self._turns.members), self.aggregator.electorate.liars
        here = LocalView(self.node, voters, self.studies, self.participant.kept, liars)
        return next(problems_with(roster, here), None)

    def model_stored(self, digest: Digest, now: Monotonic) -> list[Action]:
        """Record that a model is durably stored on this node."""
        if digest not in self._stored:
            self._stored.add(digest)
            if digest not in self.studies.kept(self._rule):
                self._undecided[digest] = self.term
        return [
            *self.aggregator.model_stored(digest, now),
            *self._promise(self.participant.model_stored(digest, now)),
        ]

    def _promise(self, actions: Sequence[Action]) -> list[Action]:
        """Retain each model that this node acknowledges until its proposal is decided, even an old model.

        Otherwise, entries that this node has not applied yet could cause a rollback target to be pruned.
        """
        for action in actions:
            if isinstance(action, SendToLeader) and isinstance(action.message, ModelStoredAck):
                self._undecided[action.message.digest] = self.term
        return list(actions)

    def models_dropped(self, digests: frozenset[Digest]) -> None:
        """Record that models were removed from disk, because they were pruned or corrupt."""
        self._stored -= digests
        self._undecided = {digest: term for digest, term in self._undecided.items() if digest not in digests}
        self.aggregator.models_dropped(digests)

    def _way_back(self, head: EvaluatedModel) -> RollbackTarget | None:
        """Return the best model as a rollback target if the just evaluated head is worse than the study allows."""
        agenda = self.aggregator.agenda
        found = None if agenda is None else self.studies.by_name.get(agenda.study.name)
        best = None if found is None else found.lineage.best
        if found is None or best is None or best[0].digest not in self._stored:
            return None
        why = found.lineage.race.fallen(head, found.study.aggregation.most_drop)
        return RollbackTarget(best[0], why) if why else None

    def _way_on(self, able: Collection[NodeName]) -> RollbackTarget | None:
        """Return the newest model that the available sites may train on, if missing sites rule out the head.

        Two sums on the same base model, with and without a site, would reveal that site's contribution.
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
        """Start a rollback that an operator requested. Raises OperatorError."""
        return list(self.aggregator.roll_back(self.rollback_target(version), now, request))

    def rollback_target(self, version: Version) -> GlobalModel:
        """Return the model of a version. Raises OperatorError if this leader can't roll back to it."""
        target, head = self.lineage.at(version), self.lineage.head
        if target is None or head is None:
            raise OperatorError(f"version {version} is not in the lineage; see p2pfl-node model list")
        if target.digest == head.digest:
            raise OperatorError(f"the latest version, {head.version}, is already identical to version {version}")
        if target.digest not in self._stored:
            raise OperatorError(f"version {version} is not stored on this node; see p2pfl-node model list")
        if not self.is_leading or self._resigning:
            raise OperatorError("a leadership transfer is in progress; retry in a few seconds")
        if self.aggregator.agenda is None or self.aggregator.agenda.study.name != head.study:
            raise OperatorError(f"study {head.study} is not training; see p2pfl-node study list")
        if self.aggregator.rollback is not None:
            raise OperatorError(f"a rollback to version {self.aggregator.rollback.model.version} is in progress")
        return target

    def resign(self, now: Monotonic) -> list[Action]:
        """Transfer leadership at the next safe point: the period ended, an operator asked, or the node is stopping."""
        if self._resigning or self.role is not Role.LEADER:
            return []
        self._resigning = True
        return list(self.aggregator.hand_over(now)) if self.is_leading else []  # else once its first entry commits

    def hand_over_declined(self, now: Monotonic) -> list[Action]:
        """Lead for another period, because consensus found no node to transfer leadership to."""
        if not self.is_leading:
            return []
        self._resigning = False
        self.leader_since = now
        return list(self.aggregator.hand_over_declined(now))

    def tick(self, now: Monotonic) -> list[Action]:
        """Run the timers: leader rotation, auto-approval, prefetching, scheduling and both round roles."""
        actions: list[Action] = []
        if self.period_left_s(now) == 0.0:
            actions += self.resign(now)
        if self._accepting is not None and self.leader is not None and self.is_member:
            actions += self._accepting.ask(self.studies, now)
        actions += self._look_ahead(now)
        return [*actions, *self._turn(now), *self.aggregator.tick(now), *self.participant.tick(now)]

    def _look_ahead(self, now: Monotonic) -> list[Action]:
        """Prefetch the initial models of upcoming studies.

        The leader requests each from the site that started the study; followers request it from the leader.
        """
        is_reachable = self.participant.announcement is not None and self.is_member
        if not is_reachable or not self._ahead.is_due(self.studies.next_round, now):
            return []
        coming = self._ahead.next(self._turns.able(self.studies), self._stored, self._agenda(now))
        if coming is None:
            return []
        digest = coming.first.digest
        return [ObtainModel(digest, coming.by) if self.is_leading else FetchModel(digest)]
