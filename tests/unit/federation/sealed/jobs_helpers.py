"""What ``test_jobs.py`` shares with other tests."""

import secrets
from collections.abc import Callable
from pathlib import Path

import numpy as np

from appliance.aggregation.column_statistics import column_count
from appliance.aggregation.counts import Counts
from appliance.aggregation.serialization import Array, parse_model, serialize
from appliance.cluster.crypto.envelope.header import parse_header
from appliance.common.clock import system_clock
from appliance.common.ids import Digest
from appliance.consent.approvals import Approvals
from appliance.federation.rounds.exchange_interfaces import FinishedUpdate
from appliance.federation.runtime.job_dependencies import KeyPool
from appliance.federation.sealed.actions import UpdateDecrypted
from appliance.federation.sealed.aggregator_jobs import SealedAggregatorJobs
from appliance.federation.sealed.blind_tokens import TokenClient
from appliance.federation.sealed.participant_jobs import OpenedReceipt, SealedParticipantJobs
from appliance.federation.sealed.update_compression import UpdateEncoder
from appliance.federation.storage.data_reports import DataReportStore
from appliance.federation.storage.evaluations import EvaluationStore
from appliance.federation.storage.models import ModelStore
from appliance.federation.storage.site_statistics import ColumnSumsStore
from appliance.federation.storage.study_archive import StudyArchive
from appliance.federation.storage.updates import PendingUpdate, ResidualStore, UpdateStore
from appliance.node.handlers.aggregator_jobs import AggregatorJobs
from appliance.node.handlers.overlap_reports import OverlapStore
from appliance.node.handlers.participant_jobs import ParticipantJobs
from appliance.node.handlers.reported_epsilons import ReportedEpsilons
from appliance.protocol.messages import EnvelopeMessage, LeaderKeyAnnouncement
from appliance.protocol.model_metadata import Encoding, RoundKind
from appliance.protocol.settings import Aggregation, Data, Delivery, Training
from appliance.protocol.study import InitialModel, Study
from appliance.site.work_orders import WorkKind, WorkOrder
from appliance.trainer import datasets
from appliance.trainer.image_tasks import AnnTask
from appliance.trainer.process.dataset_watch import DatasetWatch
from appliance.trainer.process.study_session import Session
from appliance.trainer.process.trainer_approvals import TrainerApprovals
from appliance.trainer.task import Task
from appliance.trainer.trainer import Trainer
from tests.simulated.virtual.trainer import VirtualTrainer
from tests.unit.federation.storage.models_helpers import save_update

MEAN = Aggregation()


class Pair:
    """An aggregator's jobs and a participant's jobs, each with its own storage."""

    def __init__(
        self,
        directory: Path,
        keys: KeyPool,
        settings: Aggregation = MEAN,
        encoding: Encoding = "float32",
        task: Task | None = None,
    ) -> None:
        trainer = Trainer(Training(), task or AnnTask(datasets.load(Data(shards=20), directory / "data")))
        self.session = Session(trainer, 0.0, directory / "checkpoint", system_clock)
        self.layout = trainer.layout
        self.keys, self.trainer = keys, trainer
        self.study = Study("digits", aggregation=settings, delivery=Delivery(compression=encoding))
        self.counts = self.no_counts = Counts.none(trainer.classes).encode()
        self.leader_models, self.models = ModelStore(directory / "leader"), ModelStore(directory / "models")
        self.directory = directory / "update"
        self.updates, self.residuals = UpdateStore(directory / "update"), ResidualStore(directory / "update")
        self.leader = self.new_aggregator_jobs()
        self.token_client = TokenClient(secrets.token_bytes(32))
        self.participant = self.new_participant_jobs()
        self.token_key = b""
        self.base = self.leader_models.put(trainer.initial_model())
        task_metadata = trainer.fingerprint, trainer.classes, column_count(self.layout)
        self.initial = InitialModel(self.base, *task_metadata, metrics=trainer.metrics)
        self.announce(1)

    def new_aggregator_jobs(self) -> AggregatorJobs:
        models = self.leader_models
        sealed = SealedAggregatorJobs(models, self.keys, secrets.token_bytes, directory=self.directory / "collected")
        return AggregatorJobs(models, self.keys, sealed)

    def new_participant_jobs(self) -> ParticipantJobs:
        """Return new participant jobs over the existing storage, as after a restart."""
        encoder = UpdateEncoder(self.models, self.residuals)
        self.sealed = SealedParticipantJobs(
            self.models, self.updates, self.keys, encoder=encoder, token_client=self.token_client
        )
        return ParticipantJobs(
            VirtualTrainer(
                TrainerApprovals(Approvals(self.directory, "all"), self.directory, dict),
                lambda _: (self.session, DatasetWatch("digits", dict)),
                self.models,
                self.updates,
                batches=1,
            ),
            self.models,
            self.updates,
            secrets.token_bytes,
            evaluations=EvaluationStore(self.directory / "judgements"),
            encoder=encoder,
            column_sums=ColumnSumsStore(self.directory / "column-sums"),
            epsilons=ReportedEpsilons(self.directory / "epsilons"),
            overlaps=OverlapStore(self.directory / "overlaps"),
            data_reports=DataReportStore(self.directory / "data-reports"),
            archive=StudyArchive(self.directory / "archive", "node0", self.models),
            datasets={},
        )

    def work_order(self, kind: WorkKind = "train") -> WorkOrder:
        """Return the work order for round 1."""
        initial = self.initial
        return WorkOrder(
            kind, 1, self.base, self.study, initial.task, initial.classes, initial.columns, initial.metrics
        )

    def train(self, kind: WorkKind = "train") -> FinishedUpdate | None:
        """Have the participant train for round 1."""
        return self.participant.train(self.participant.assign(self.work_order(kind)))

    def announce(self, term: int) -> None:
        key_id, public_key = self.leader.begin_term(term)
        self.announcement = LeaderKeyAnnouncement(
            cluster="c", leader="node0", term=term, key_id=key_id, public_key=public_key
        )

    def elect(self, term: int) -> None:
        """Switch to a new leader whose only state is the base model."""
        content = self.leader_models.get(self.base)
        assert isinstance(content, bytes)
        self.leader_models = ModelStore(self.directory / f"leader{term}")
        assert self.leader_models.put(content) == self.base
        self.leader = self.new_aggregator_jobs()
        self.announce(term)

    def start_round(self, term: int = 1, *, kind: RoundKind = "train") -> None:
        """Open round 1, and give the participant its token."""
        self.encoding: Encoding = self.study.delivery.compression if kind == "train" else "float32"
        self.token_key = self.leader.sealed.start_round(1, self.base, self.study, self.initial, kind=kind)
        request = self.sealed.build_token_request(term, 1, self.token_key)
        signed = self.leader.sealed.sign_token("node1", request.blinded)
        assert (signed.term, signed.round) == (term, 1)
        self.sealed.finalize_token(self.token_key, signed.signature)

    def fetch_base(self) -> Digest:
        return self.models.put(self.leader_models.require(self.base, "the base model"))

    def deliver(self, update: FinishedUpdate) -> UpdateDecrypted:
        sealed = self.sealed.seal_update(update, self.announcement, self.token_key, self.encoding)
        assert isinstance(sealed, EnvelopeMessage)
        decrypted = self.leader.decrypt(sealed.envelope)
        assert isinstance(decrypted, UpdateDecrypted)
        return decrypted

    def open_reply(self, sealed: EnvelopeMessage | None) -> OpenedReceipt:
        assert isinstance(sealed, EnvelopeMessage)
        return self.sealed.open_reply(sealed.envelope, parse_header(sealed.envelope).key_id)

    def save_update(self, weights: bytes, samples: int = 10) -> FinishedUpdate:
        update_id = secrets.token_bytes(16)
        save_update(
            self.updates,
            PendingUpdate(update_id, self.study.name, 1, self.base, samples, self.counts, weights=memoryview(weights)),
        )
        return FinishedUpdate(update_id, self.study.name, 1, self.base)


def modified_base(pair: Pair, change: Callable[[Array], Array]) -> bytes:
    """Return the base with each of its tensors changed."""
    base = pair.leader_models.get(pair.base)
    assert isinstance(base, bytes)
    arrays = parse_model(base, pair.layout)
    return serialize({tensor.name: change(arrays[tensor.name]) for tensor in pair.layout}, pair.layout)


def add_updates(pair: Pair, *updates: bytes, samples: int = 10) -> None:
    for weights in updates:
        decrypted = pair.deliver(pair.save_update(weights, samples))
        assert decrypted.rejection == ""
        pair.leader.sealed.add_update(decrypted.handle)
        assert pair.leader.sealed.seal_receipt(decrypted.handle, accepted=True, reason="") is not None


def run_round(pair: Pair, term: int, step: float) -> bytes:
    """Run a round with three updates that each add ``step`` to the base; return the new model's bytes."""
    pair.start_round(term)
    add_updates(pair, *[modified_base(pair, lambda array: array + np.float32(step))] * 3)
    pair.base = pair.leader.sealed.aggregate().digest
    model = pair.leader_models.get(pair.base)
    assert isinstance(model, bytes)
    return model
