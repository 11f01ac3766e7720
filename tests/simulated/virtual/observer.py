"""Observes the nodes' private state: who trained what, which updates each model contains, and compression residuals.

It wraps the product's methods without changing their results, and checks the invariants on each call.
"""

import functools
import hashlib
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from datetime import timedelta
from random import Random
from typing import Any

from appliance.aggregation.serialization import serialize
from appliance.cluster.crypto.envelope.header import parse_header
from appliance.common.errors import OperatorError
from appliance.common.ids import Digest, NodeName, Round, StudyName
from appliance.common.training_hours import MINUTES_PER_DAY
from appliance.federation.rounds.actions import BroadcastStatement
from appliance.federation.rounds.exchange_interfaces import FinishedUpdate
from appliance.federation.sealed.actions import UpdateDecrypted
from appliance.federation.secagg.jobs import UnmaskedSum
from appliance.federation.secagg.masking import MaskAgreement
from appliance.federation.storage.updates import PendingUpdate
from appliance.federation.studies.round_plan import RoundPlan
from appliance.node.node import RunningNode
from appliance.protocol.messages import EnvelopeMessage, RoundAnnouncement
from appliance.protocol.model_metadata import Encoding, GlobalModel, MaskedSum
from appliance.protocol.secagg_messages import Ranges
from appliance.site.work_orders import Assignment, WorkOrder
from appliance.system.checksummed import Absent
from appliance.trainer.process.study_session import Session
from tests.simulated.virtual.threads import virtual_sleep
from tests.simulated.virtual.trainer import VirtualTrainer

MAX_PAUSE_DELAY_S = 0.3
"""A node checks its training hours on each tick, and then finishes the current batch."""
HUNG_BATCH_S = 10_000.0
"""A longer mini-batch never ends."""


@dataclass(frozen=True)
class ModelInputs:
    """The inputs of an aggregated model."""

    round: Round
    base: Digest
    updates: tuple[bytes, ...]
    encoding: Encoding


@dataclass(frozen=True)
class Residual:
    """A compression residual, with the updates whose errors it accumulates, in order."""

    updates: tuple[bytes, ...]
    digest: Digest


@dataclass(frozen=True)
class Delivered:
    """An envelope that a leader received: the metadata visible to the leader, and the author, which is hidden.

    Attributes:
        since_s: the seconds since the leader first announced that updates may be sent.
    """

    round: Round
    leader: NodeName
    deliverer: NodeName
    author: NodeName
    since_s: float


@dataclass
class Observer:
    """Observations from all nodes of a cluster.

    Attributes:
        training_s: draws the duration of a training run.
        bugs: collects invariant violations.
        checks_resumption: whether an interrupted run must resume, except at the ``failed_writers``.
        failure_rate: the fraction of training runs that fail.
        trained: all training runs that started.
        starting: the order of the run whose duration is being drawn.
        authors: the author of each finished update.
        aggregated: the inputs of each aggregated model, by round and digest: training may reproduce an earlier model.
        refusals: the reasons for rejected updates.
        finished: each node's latest finished run of each study, by its base's round and digest. It is not repeated.
        approvals: the approved studies of each site, except for sites that accept all studies.
        sums: the cohort whose sum was unmasked, by round and base model.
        amended: the studies for which an amendment was proposed. Their runs may be repeated.
    """

    training_s: Callable[[Random, NodeName], float]
    bugs: list[BaseException]
    failed_writers: set[NodeName]
    checks_resumption: bool = False
    failure_rate: float = 0.0
    trained: list[tuple[NodeName, Round, Digest]] = field(default_factory=list)
    starting: WorkOrder | None = None
    authors: dict[bytes, NodeName] = field(default_factory=dict)
    aggregated: dict[tuple[Round, Digest], ModelInputs] = field(default_factory=dict)
    refusals: list[tuple[NodeName, str]] = field(default_factory=list)
    finished: dict[NodeName, dict[StudyName, tuple[Round, Digest]]] = field(default_factory=dict)
    approvals: set[tuple[NodeName, Digest]] = field(default_factory=set)
    deliveries: list[Delivered] = field(default_factory=list)
    sums: dict[tuple[Round, Digest], bytes] = field(default_factory=dict)
    amended: set[StudyName] = field(default_factory=set)
    _unmasked_models: dict[bytes, Digest] = field(default_factory=dict)
    _masked: dict[bytes, dict[NodeName, bytes]] = field(default_factory=dict)
    _envelopes: dict[bytes, NodeName] = field(default_factory=dict)
    _encoded: dict[tuple[bytes, Encoding], Digest] = field(default_factory=dict)
    _residuals: dict[tuple[bytes, bytes], Residual] = field(default_factory=dict)
    _seen_residuals: list[tuple[NodeName, Residual]] = field(default_factory=list)

    def _expect(self, condition: bool, message: str) -> None:
        """Record a violation without raising it, since the product would handle the error as its own failure."""
        if not condition:
            self.bugs.append(AssertionError(message))

    def watch(self, name: NodeName, node: RunningNode, random: Random) -> None:
        """Install the hooks on a node that has just started."""
        self._watch_training(name, node, random)
        self._watch_encoder(name, node)
        self._watch_aggregator(name, node)
        self._watch_deliveries(name, node)
        self._watch_sums(name, node)

    # --- training ----------------------------------------------------------------------------------------------------

    def _watch_training(self, name: NodeName, node: RunningNode, random: Random) -> None:
        jobs, trainer = node._services.participant_jobs, node._services.trainer
        assert isinstance(trainer, VirtualTrainer)
        train, seal, save, do = jobs.train, node._services.sealed_jobs.seal_update, jobs._updates.save, trainer._do
        accepts_all = node._config.studies.accept == "all"
        store = jobs.store_update
        has_ended = node._core._has_ended_here
        batch_seconds: dict[StudyName, float] = {}
        runs: dict[StudyName, tuple[Round, Digest]] = {}
        interrupted_at: dict[object, float] = {}
        resumes_after: dict[StudyName, float] = {}

        def watched_train(assignment: Assignment, *arguments: Any) -> Any:
            order = assignment.order
            assert order.base is not None
            state = node._core.studies.by_name.get(order.study.name)
            earlier = [entry.round for entry in state.lineage.entries if entry.round < order.round] if state else []
            job = max(earlier, default=order.round), order.base
            runs[order.study.name] = job
            is_new = self.finished.get(name, {}).get(order.study.name) != job
            is_new = is_new or order.study.name in self.amended  # an amendment can replace a round
            self._expect(is_new, f"invariant 5: {name} repeats a finished training run: {job}")
            self.trained.append((name, order.round, order.base))
            self.starting = order
            batch_s = self.training_s(random, name) / (trainer.batches * order.study.training.epochs)
            batch_seconds[order.study.name] = batch_s
            if random.random() < self.failure_rate:
                raise OperatorError("injected training failure")
            return train(assignment, *arguments)

        def watched_store(*arguments: Any) -> FinishedUpdate:
            finished = store(*arguments)
            self.finished.setdefault(name, {})[finished.study] = runs[finished.study]
            return finished

        def watched_end(study: StudyName) -> bool:
            state = node._core.studies.by_name.get(study)
            if state is not None and state.approvals.get(name) is False:
                self.finished.get(name, {}).pop(study, None)
            return has_ended(study)

        def watched_do(session: Session, assignment: Assignment) -> Any:
            study = assignment.order.study
            may_use_data = accepts_all or (name, study.digest) in self.approvals
            self._expect(may_use_data, f"invariant 11: {name} works for {study.name}, which it has not approved")
            resumes_after.pop(study.name, None)
            if not self.checks_resumption or assignment.order.kind != "train" or study.task.has_trees:
                return do(session, assignment)

            run = runs[study.name], session.trainer.config_digest
            resumes_after[study.name] = interrupted_at.pop(run, 0.0)
            result = do(session, assignment)
            if result is None and assignment.fraction_done < 1:
                interrupted_at[run] = assignment.fraction_done or resumes_after[study.name]
            return result

        def watched_save(update: PendingUpdate, weights: Digest) -> None:
            self.authors[update.update_id] = name  # record it now: the node may crash before it reports the update
            save(update, weights)

        def after_batch(assignment: Assignment) -> None:
            study = assignment.order.study.name
            batch_s = batch_seconds.get(study, 0.0)
            is_repeated = 0 < assignment.fraction_done <= resumes_after.get(study, 0.0)
            is_repeated = is_repeated and name not in self.failed_writers and study not in self.amended
            self._expect(not is_repeated, f"{name} repeats the mini-batches of an interrupted run")
            if batch_s > HUNG_BATCH_S:  # a real node stops waiting for its trainer once the work is cancelled
                while not assignment.is_done:
                    virtual_sleep(0.5)
            else:
                virtual_sleep(batch_s)
            is_due = assignment.is_done or _within_training_hours(node, MAX_PAUSE_DELAY_S + batch_s)
            self._expect(is_due or assignment.order.kind == "first", f"{name} trains outside its hours")

        def watched_seal(*job: Any) -> Any:
            sealed = seal(*job)
            if isinstance(sealed, EnvelopeMessage):
                self._envelopes[parse_header(sealed.envelope).salt] = name
            return sealed

        trainer.after_batch = after_batch
        _override(node._core, _has_ended_here=watched_end)
        _override(trainer, _do=watched_do)
        _override(jobs._updates, save=watched_save)
        _override(jobs, train=watched_train, store_update=watched_store)
        _override(node._services.sealed_jobs, seal_update=watched_seal)

    # --- compression residuals ----------------------------------------------------------------------------------------

    def _watch_encoder(self, name: NodeName, node: RunningNode) -> None:
        encoder = node._services.participant_jobs._encoder
        encode = encoder.encode

        def watched(update: Any, encoding: Encoding, announcement: Any) -> Any:
            content = encode(update, encoding, announcement)
            before = self._residual_updates(name, node, update.study)
            sealed = encoder._encodings.get(update.update_id)
            if encoding != "float32" and sealed is not None:
                lost = _digest(serialize(sealed.residual, sealed.layout))
                self._residuals[update.update_id, announcement.key_id] = Residual((*before, update.update_id), lost)
                first = self._encoded.setdefault((update.update_id, encoding), _digest(content))
                self._expect(first == _digest(content), f"{name} encodes an update differently for another leader")
            return content

        _override(encoder, encode=watched)

    def _residual_updates(self, name: NodeName, node: RunningNode, study: str) -> tuple[bytes, ...]:
        """Return the updates whose errors are in a node's stored residual, which must have been observed before."""
        stored = node._services.participant_jobs._encoder._residuals.get(study)
        if stored is None:
            return ()
        expected = self._residuals[stored.update_id, stored.key_id]
        self._expect(
            expected.digest == _digest(stored.weights), f"{name} stores a residual that its encoder did not produce"
        )
        self._seen_residuals.append((name, expected))
        return expected.updates

    def check_residuals(self, lineage: Sequence[GlobalModel], nodes: dict[NodeName, RunningNode]) -> None:
        """Check that residuals contain only the errors of updates aggregated in lossy rounds, each at most once."""
        for name, node in nodes.items():
            for study in {model.study for model in lineage}:
                self._residual_updates(name, node, study)
        made = [self.aggregated[model.round, model.digest] for model in lineage if model.updates and not model.is_tally]
        counted = {update for each in made if each.encoding != "float32" for update in each.updates}
        for name, residual in self._seen_residuals:
            updates = residual.updates
            assert len(set(updates)) == len(updates), f"{name} adds the error of an update twice"
            assert counted.issuperset(updates), f"{name} adds the error of an update that was not aggregated"
        self._seen_residuals.clear()

    def check_losses_are_kept(self, lineage: Sequence[GlobalModel], nodes: dict[NodeName, RunningNode]) -> None:
        """Check that the error of each aggregated update is in its author's residual. Holds only without faults."""
        kept = {name: self._residual_updates(name, node) for name, node in nodes.items()}
        for model in lineage:
            made = self.aggregated[model.round, model.digest]
            for update in made.updates if made.encoding != "float32" else ():
                author = self.authors[update]
                assert update in kept[author], f"{author} lost the error of its update for round {model.round}"

    # --- models ------------------------------------------------------------------------------------------------------

    def _watch_aggregator(self, name: NodeName, node: RunningNode) -> None:
        leader_jobs = node._services.aggregator_jobs
        jobs = leader_jobs.sealed
        open_, start, count, aggregate = leader_jobs.decrypt, jobs.start_round, jobs.add_update, jobs.aggregate
        opened: dict[int, UpdateDecrypted] = {}
        counted: list[bytes] = []

        def watched_open(envelope: Any) -> Any:
            result = open_(envelope)
            if isinstance(result, UpdateDecrypted):
                opened[result.handle] = result
            return result

        base = ""

        def watched_start(round_: Round, on: Digest, *args: Any, **kwargs: Any) -> bytes:
            nonlocal base
            base = on
            counted.clear()
            return start(round_, on, *args, **kwargs)

        def watched_count(handle: int) -> None:
            count(handle)
            update = opened[handle]
            is_due = (update.round, update.base) == (jobs.round, base)
            self._expect(is_due, "invariant 4: aggregated an update for another round or base model")
            counted.append(update.update_id)

        def watched_aggregate() -> Any:
            made = aggregate()
            content = ModelInputs(jobs.round, base, tuple(counted), jobs._aggregation.encoding)
            if jobs._aggregation.kind != "judge":  # an evaluation round produces no model
                self.aggregated[content.round, made.digest] = content
            return made

        _override(leader_jobs, decrypt=watched_open)
        _override(jobs, start_round=watched_start, add_update=watched_count, aggregate=watched_aggregate)

    def check_model_inputs(self, model: GlobalModel) -> None:
        """Check the inputs of a committed model that is neither the initial model nor a rollback."""
        made = self.aggregated[model.round, model.digest]
        authors = {self.authors[update] for update in made.updates}
        assert len(set(made.updates)) == len(made.updates) == model.updates, "invariant 4: an update counts twice"
        assert len(authors) == model.updates, "invariant 4: two updates of one member count"
        assert (made.round, made.base) == (model.round, model.base), "invariant 4: made for another round or base"

    def _watch_sums(self, name: NodeName, node: RunningNode) -> None:
        jobs = node._services.secagg_jobs
        mask, open_ = jobs.mask, jobs.unmask

        def watched_mask(
            agreement: MaskAgreement, plan: RoundPlan, ranges: Ranges | None = None
        ) -> memoryview | Absent:
            record = node._services.participant_jobs._updates.get(plan.study.name)
            masked = mask(agreement, plan, ranges)
            if isinstance(record, PendingUpdate):
                self._masked.setdefault(agreement.cohort_id, {})[name] = record.update_id
            return masked

        def watched_open(masked_sum: MaskedSum, seeds: list[bytes], plan: RoundPlan) -> UnmaskedSum:
            # After a study is deleted, the next one reuses the round's number, with another base.
            first = self.sums.setdefault((masked_sum.round, masked_sum.base), masked_sum.roster)
            self._expect(first == masked_sum.roster, f"invariant 12: two sums of round {masked_sum.round} are unmasked")
            opened = open_(masked_sum, seeds, plan)
            if plan.kind != "judge":
                updates = tuple(self._masked[masked_sum.roster][member] for member in masked_sum.members)
                inputs = ModelInputs(masked_sum.round, masked_sum.base, updates, "float32")
                self.aggregated[masked_sum.round, opened.digest] = inputs
                expected = self._unmasked_models.setdefault(masked_sum.roster, opened.digest)
                self._expect(
                    expected == opened.digest,
                    f"{name} derives a different model from the sum of round {masked_sum.round}",
                )
            return opened

        _override(jobs, mask=watched_mask, unmask=watched_open)

    # --- deliveries --------------------------------------------------------------------------------------------------

    def _watch_deliveries(self, name: NodeName, node: RunningNode) -> None:
        handler = node._dispatcher.handlers.aggregator
        open_, broadcast = handler.on_envelope, handler._broadcast_statement
        announced: tuple[Round, bool] | None = None
        since = node._services.clock()

        def watched_broadcast(action: BroadcastStatement) -> None:
            nonlocal announced, since
            statement = action.statement
            if isinstance(statement, RoundAnnouncement) and statement.sealed is not None:
                now = statement.round, statement.sealed.deliver
                announced, since = now, since if now == announced else node._services.clock()
            broadcast(action)

        def watched_open(peer: NodeName, envelope: Any) -> None:
            header = parse_header(envelope)
            author = self._envelopes.get(header.salt)
            if author is not None and peer != name:
                since_s = node._services.clock() - since
                self.deliveries.append(Delivered(header.round, name, peer, author, since_s))
            open_(peer, envelope)

        _override(handler, on_envelope=watched_open, _broadcast_statement=watched_broadcast)


def _within_training_hours(node: RunningNode, earlier_s: float) -> bool:
    """Return whether a node is within its training hours, or was ``earlier_s`` ago."""
    services = node._services
    if services.training_hours.blocked_until(services.clock()) is None:
        return True
    local = services.wall_clock().astimezone() - timedelta(seconds=earlier_s)
    return services.training_hours._hours.is_open(local.weekday() * MINUTES_PER_DAY + local.hour * 60 + local.minute)


def _digest(content: bytes | memoryview) -> Digest:
    return hashlib.sha256(content).hexdigest()


def _override(owner: object, **methods: Callable[..., Any]) -> None:
    """Override methods on one instance. Raises AttributeError if a method does not exist."""
    for name, method in methods.items():
        setattr(owner, name, functools.update_wrapper(method, getattr(owner, name)))
