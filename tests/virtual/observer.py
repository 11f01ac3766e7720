"""What no node tells the others, seen from inside: who trained what, what is in each model, what encodings lost.

The product's methods are wrapped and do what they always do. What they did is compared with the invariants.
"""

import functools
import hashlib
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from datetime import timedelta
from random import Random
from typing import Any

from appliance.aggregation.serialization import serialize
from appliance.common.errors import OperatorError
from appliance.common.ids import Digest, NodeName, Round, StudyName
from appliance.common.model_metadata import Encoding, GlobalModel, MaskedSum
from appliance.common.training_hours import MINUTES_PER_DAY
from appliance.crypto.envelope.header import parse_header
from appliance.exchange.sealed.actions import UpdateDecrypted
from appliance.exchange.secagg.jobs import UnmaskedSum
from appliance.exchange.secagg.masking import MaskAgreement
from appliance.node.node import RunningNode
from appliance.protocol.messages import EnvelopeMessage, RoundAnnouncement
from appliance.rounds.actions import BroadcastStatement
from appliance.rounds.plan import RoundPlan
from appliance.site.work import Assignment
from appliance.storage.checksummed import Absent
from appliance.storage.models import PendingUpdate
from appliance.trainer.session import Session
from tests.virtual.threads import pass_time
from tests.virtual.trainer import VirtualTrainer

PAUSES_WITHIN_S = 0.3
"""A node looks at its training hours with each tick, and then finishes the batch."""


@dataclass(frozen=True)
class Content:
    """What went into an aggregated model."""

    round: Round
    base: Digest
    updates: tuple[bytes, ...]
    encoding: Encoding


@dataclass(frozen=True)
class Residual:
    """What a residual stands for: the updates that lost something by their encoding, in this order."""

    updates: tuple[bytes, ...]
    bytes_: Digest


@dataclass(frozen=True)
class Delivered:
    """An envelope that came to a leader: what it sees of it, and whose it is, which it does not.

    Attributes:
        since_s: seconds after it first said that updates may be sent.
    """

    round: Round
    leader: NodeName
    deliverer: NodeName
    author: NodeName
    since_s: float


@dataclass
class Witness:
    """What was seen of all nodes of a cluster.

    Attributes:
        training_s: how long a training takes.
        bugs: gets the promises that are broken.
        failing: the share of trainings that fail.
        trained: each training that was begun.
        authors: of each finished update.
        made: what is in each model that was ever aggregated.
        refusals: why updates were refused.
        finished: the newest finished training of each node, which it may not do again.
        approvals: which sites allow which studies; sites that accept all are not among them.
        sums: the roster whose sum was opened, of each round.
    """

    training_s: Callable[[Random, NodeName], float]
    bugs: list[BaseException]
    failing: float = 0.0
    trained: list[tuple[NodeName, Round, Digest]] = field(default_factory=list)
    authors: dict[bytes, NodeName] = field(default_factory=dict)
    made: dict[Digest, Content] = field(default_factory=dict)
    refusals: list[tuple[NodeName, str]] = field(default_factory=list)
    finished: dict[NodeName, tuple[StudyName, Round, Digest]] = field(default_factory=dict)
    approvals: set[tuple[NodeName, Digest]] = field(default_factory=set)
    deliveries: list[Delivered] = field(default_factory=list)
    sums: dict[Round, bytes] = field(default_factory=dict)
    _found_in: dict[bytes, Digest] = field(default_factory=dict)
    _masked: dict[bytes, dict[NodeName, bytes]] = field(default_factory=dict)
    _envelopes: dict[bytes, NodeName] = field(default_factory=dict)
    _encoded: dict[tuple[bytes, Encoding], Digest] = field(default_factory=dict)
    _residuals: dict[tuple[bytes, bytes], Residual] = field(default_factory=dict)
    _found: list[tuple[NodeName, Residual]] = field(default_factory=list)

    def _demand(self, holds: bool, what: str) -> None:
        """Note a broken promise: raised here, the product would take it for its own failure."""
        if not holds:
            self.bugs.append(AssertionError(what))

    def watch(self, name: NodeName, node: RunningNode, random: Random) -> None:
        """Look over the shoulder of a node that begins a life."""
        self._watch_training(name, node, random)
        self._watch_encoder(name, node)
        self._watch_aggregator(name, node)
        self._watch_deliveries(name, node)
        self._watch_sums(name, node)

    # --- training ----------------------------------------------------------------------------------------------------

    def _watch_training(self, name: NodeName, node: RunningNode, random: Random) -> None:
        work, trainer = node._services.participant_jobs, node._services.trainer
        assert isinstance(trainer, VirtualTrainer)
        train, seal, keep, do = work.train, work.seal_update, work._updates.save, trainer._do
        accepts_all = node._config.studies.accept == "all"
        batch_s = 0.0

        def watched_train(assignment: Assignment) -> Any:
            nonlocal batch_s
            order = assignment.order
            assert order.base is not None
            what = order.study.name, order.round, order.base
            is_new = self.finished.get(name) != what
            self._demand(is_new, f"invariant 5: {name} trains again what it had finished: {what}")
            self.trained.append((name, order.round, order.base))
            batch_s = self.training_s(random, name) / (trainer.batches * order.study.training.epochs)
            if random.random() < self.failing:
                raise OperatorError("the dice said so")
            finished = train(assignment)
            if finished is not None:
                self.finished[name] = what
            return finished

        def watched_do(session: Session, assignment: Assignment) -> Any:
            study = assignment.order.study
            may_use_data = accepts_all or (name, study.digest) in self.approvals
            self._demand(may_use_data, f"invariant 11: {name} works for {study.name}, which it has not approved")
            return do(session, assignment)

        def watched_keep(update: PendingUpdate, weights: Digest) -> None:
            self.authors[update.update_id] = name  # now: the node may die before it says that it has finished
            keep(update, weights)

        def after_batch(assignment: Assignment) -> None:
            pass_time(batch_s)
            is_due = assignment.is_done or _was_open(node, PAUSES_WITHIN_S + batch_s)
            self._demand(is_due, f"{name} trains outside its hours")

        def watched_seal(*what: Any) -> Any:
            sealed = seal(*what)
            if isinstance(sealed, EnvelopeMessage):
                self._envelopes[parse_header(sealed.envelope).salt] = name
            return sealed

        trainer.after_batch = after_batch
        _replace(trainer, _do=watched_do)
        _replace(work._updates, save=watched_keep)
        _replace(work, train=watched_train, seal_update=watched_seal)

    # --- what encodings lose -----------------------------------------------------------------------------------------

    def _watch_encoder(self, name: NodeName, node: RunningNode) -> None:
        encoder = node._services.participant_jobs._encoder
        encode = encoder.encode

        def watched(update: Any, encoding: Encoding, announcement: Any) -> Any:
            before = self._residual_of(name, node)
            content = encode(update, encoding, announcement)
            sealed = encoder._last
            if encoding != "float32" and sealed is not None:
                lost = _digest(serialize(sealed.residual, sealed.layout))
                self._residuals[update.update_id, announcement.key_id] = Residual((*before, update.update_id), lost)
                first = self._encoded.setdefault((update.update_id, encoding), _digest(content))
                self._demand(first == _digest(content), f"{name} seals other values of an update for another leader")
            return content

        _replace(encoder, encode=watched)

    def _residual_of(self, name: NodeName, node: RunningNode) -> tuple[bytes, ...]:
        """Return the updates whose losses are in a node's residual, which must be one that was seen before."""
        found = node._services.participant_jobs._encoder._residuals.get()
        if isinstance(found, Absent):
            return ()
        known = self._residuals[found.update_id, found.key_id]
        self._demand(known.bytes_ == _digest(found.weights), f"{name} keeps another residual than its encoding left")
        self._found.append((name, known))
        return known.updates

    def check_residuals(self, lineage: Sequence[GlobalModel], nodes: dict[NodeName, RunningNode]) -> None:
        """What a residual stands for are updates that counted in a round that loses something, each once."""
        for name, node in nodes.items():
            self._residual_of(name, node)
        made = [self.made[model.digest] for model in lineage if model.digest in self.made]
        counted = {update for each in made if each.encoding != "float32" for update in each.updates}
        for name, residual in self._found:
            updates = residual.updates
            assert len(set(updates)) == len(updates), f"{name} adds what one update lost twice"
            assert counted.issuperset(updates), f"{name} adds what was lost by an update that did not count"
        self._found.clear()

    def check_losses_are_kept(self, lineage: Sequence[GlobalModel], nodes: dict[NodeName, RunningNode]) -> None:
        """Where nothing goes wrong, what each counted update lost is in its author's residual."""
        kept = {name: self._residual_of(name, node) for name, node in nodes.items()}
        for model in lineage:
            made = self.made[model.digest]
            for update in made.updates if made.encoding != "float32" else ():
                author = self.authors[update]
                assert update in kept[author], f"what {author}'s update of round {model.round} lost is forgotten"

    # --- models ------------------------------------------------------------------------------------------------------

    def _watch_aggregator(self, name: NodeName, node: RunningNode) -> None:
        work = node._services.aggregator_jobs
        open_, start, count, aggregate = work.decrypt, work.start_round, work.add_update, work.aggregate
        opened: dict[int, UpdateDecrypted] = {}
        counted: list[bytes] = []

        def watched_open(envelope: Any) -> Any:
            found = open_(envelope)
            if isinstance(found, UpdateDecrypted):
                opened[found.handle] = found
            return found

        base = ""

        def watched_start(round_: Round, on: Digest, *what: Any, **how: Any) -> bytes:
            nonlocal base
            base = on
            counted.clear()
            return start(round_, on, *what, **how)

        def watched_count(handle: int) -> None:
            count(handle)
            update = opened[handle]
            is_due = (update.round, update.base) == (work._round, base)
            self._demand(is_due, "invariant 4: an update of another round or base counts")
            counted.append(update.update_id)

        def watched_aggregate() -> Any:
            content = Content(work._round, base, tuple(counted), work._encoding)
            made = aggregate()
            if work._kind != "judge":  # which makes no model
                self.made[made.digest] = content
            return made

        _replace(work, decrypt=watched_open, start_round=watched_start)
        _replace(work, add_update=watched_count, aggregate=watched_aggregate)

    def check_made(self, model: GlobalModel) -> None:
        """Check what is in a committed model that is neither the first, nor an earlier one again."""
        made = self.made[model.digest]
        authors = {self.authors[update] for update in made.updates}
        assert len(set(made.updates)) == len(made.updates) == model.updates, "invariant 4: an update counts twice"
        assert len(authors) == model.updates, "invariant 4: two updates of one member count"
        assert (made.round, made.base) == (model.round, model.base), "invariant 4: made for another round or base"

    def _watch_sums(self, name: NodeName, node: RunningNode) -> None:
        work = node._services.secagg_jobs
        mask, open_ = work.mask, work.unmask

        def watched_mask(agreement: MaskAgreement, agenda: RoundPlan) -> memoryview | Absent:
            record = node._services.participant_jobs._updates.get()
            masked = mask(agreement, agenda)
            if isinstance(record, PendingUpdate):
                self._masked.setdefault(agreement.cohort_id, {})[name] = record.update_id
            return masked

        def watched_open(locked: MaskedSum, locks: list[bytes], agenda: RoundPlan) -> UnmaskedSum:
            first = self.sums.setdefault(locked.round, locked.roster)
            self._demand(first == locked.roster, f"invariant 13: two sums of round {locked.round} are opened")
            opened = open_(locked, locks, agenda)
            if agenda.kind != "judge":
                updates = tuple(self._masked[locked.roster][member] for member in locked.members)
                self.made[opened.digest] = Content(locked.round, locked.base, updates, "float32")
                found = self._found_in.setdefault(locked.roster, opened.digest)
                self._demand(found == opened.digest, f"{name} finds another model in the sum of round {locked.round}")
            return opened

        _replace(work, mask=watched_mask, unmask=watched_open)

    # --- deliveries --------------------------------------------------------------------------------------------------

    def _watch_deliveries(self, name: NodeName, node: RunningNode) -> None:
        leading = node._dispatcher._aggregator
        open_, say = leading.on_envelope, leading._broadcast_statement
        said: tuple[Round, bool] | None = None
        since = node._services.clock()

        def watched_say(action: BroadcastStatement) -> None:
            nonlocal said, since
            statement = action.statement
            if isinstance(statement, RoundAnnouncement) and statement.sealed is not None:
                now = statement.round, statement.sealed.deliver
                said, since = now, since if now == said else node._services.clock()
            say(action)

        def watched_open(peer: NodeName, envelope: Any) -> None:
            header = parse_header(envelope)
            author = self._envelopes.get(header.salt)
            if author is not None and peer != name:
                since_s = node._services.clock() - since
                self.deliveries.append(Delivered(header.round, name, peer, author, since_s))
            open_(peer, envelope)

        _replace(leading, on_envelope=watched_open, _broadcast_statement=watched_say)


def _was_open(node: RunningNode, earlier_s: float) -> bool:
    """Tell whether a node may train, or might so long ago."""
    shells = node._services
    if shells.training_hours.blocked_until(shells.clock()) is None:
        return True
    local = shells.wall_clock().astimezone() - timedelta(seconds=earlier_s)
    return shells.training_hours._hours.is_open(local.weekday() * MINUTES_PER_DAY + local.hour * 60 + local.minute)


def _digest(content: bytes | memoryview) -> Digest:
    return hashlib.sha256(content).hexdigest()


def _replace(owner: object, **methods: Callable[..., Any]) -> None:
    """Put other methods in the place of an object's own."""
    for name, method in methods.items():
        setattr(owner, name, functools.update_wrapper(method, getattr(owner, name)))
