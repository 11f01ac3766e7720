"""Participant and aggregator jobs, connected directly without a network."""

import re
import secrets
from collections.abc import Callable
from pathlib import Path
from typing import Literal

import numpy as np
import pytest
import safetensors.numpy

from appliance.aggregation.column_statistics import column_count
from appliance.aggregation.counts import Counts
from appliance.aggregation.serialization import Array, parse, parse_model, read_metadata, serialize, with_metadata
from appliance.cluster.crypto.envelope.header import parse_header
from appliance.common.clock import system_clock
from appliance.common.errors import ApplianceError, RemoteError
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
from appliance.protocol.strategies import SERVER_OPTIMIZERS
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
from tests.unit.federation.storage.test_models import save_update

pytestmark = pytest.mark.slow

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


@pytest.fixture
def pair(tmp_path: Path, keys: KeyPool) -> Pair:
    return Pair(tmp_path, keys)


def test_full_round_from_model_fetch_to_stored_proposal(pair: Pair) -> None:
    assert pair.fetch_base() == pair.base
    pair.start_round()
    finished = pair.train()
    assert finished is not None
    decrypted = pair.deliver(finished)
    assert (decrypted.update_id, decrypted.round, decrypted.base, decrypted.rejection) == (
        finished.update_id,
        1,
        pair.base,
        "",
    )
    pair.leader.sealed.add_update(decrypted.handle)
    receipt = pair.open_reply(pair.leader.sealed.seal_receipt(decrypted.handle, accepted=True, reason=""))
    assert isinstance(receipt, OpenedReceipt)
    assert receipt.receipt.accepted
    assert receipt.leader_key_id == pair.announcement.key_id
    proposed = pair.leader.sealed.aggregate().digest
    body = pair.leader.sealed.seal_proposed(proposed)
    assert pair.sealed.store_proposed(body, receipt.receipt.round_key, proposed) == proposed
    pending = pair.updates.get(pair.study.name)
    assert isinstance(pending, PendingUpdate)
    assert pair.models.get(proposed) == with_base_metadata(pair, bytes(pending.weights)), (
        "the average of one update is that update"
    )
    pair.participant.discard_update(b"another one's id", b"")
    assert isinstance(pair.updates.get(pair.study.name), PendingUpdate)
    pair.participant.discard_update(finished.update_id, b"")
    assert not isinstance(pair.updates.get(pair.study.name), PendingUpdate)


def test_invalid_updates_are_rejected_and_valid_one_is_aggregated(pair: Pair) -> None:
    pair.fetch_base()
    good = pair.models.get(pair.base)
    assert isinstance(good, bytes)
    arrays = {name: array.copy() for name, array in parse(good, pair.layout).items()}
    arrays[next(iter(arrays))].flat[0] = np.nan
    pair.start_round()
    for weights, samples, reason in (
        (serialize(arrays, pair.layout), 10, "not finite"),
        (b"rubbish", 10, ""),
        (good, 0, "at least|1 to"),
    ):
        decrypted = pair.deliver(pair.save_update(weights, samples))
        assert decrypted.rejection
        assert not reason or any(part in decrypted.rejection for part in reason.split("|"))
        assert pair.leader.sealed.seal_receipt(decrypted.handle, accepted=False, reason=decrypted.rejection) is not None
    decrypted = pair.deliver(pair.save_update(good))
    pair.leader.sealed.add_update(decrypted.handle)
    assert pair.leader.sealed.aggregate().digest == pair.base


def test_update_from_ended_term_is_not_aggregated(pair: Pair) -> None:
    pair.fetch_base()
    good = pair.models.get(pair.base)
    assert isinstance(good, bytes)
    pair.start_round()
    sealed = pair.sealed.seal_update(pair.save_update(good), pair.announcement, pair.token_key, "float32")
    decrypted = pair.deliver(pair.save_update(good))
    assert isinstance(sealed, EnvelopeMessage)
    pair.leader.end_term()
    with pytest.raises(RemoteError):
        pair.leader.decrypt(sealed.envelope)
    pair.announce(2)
    pair.start_round(term=2)
    with pytest.raises(ApplianceError, match="no longer available"):
        pair.leader.sealed.add_update(decrypted.handle)
    assert pair.leader.sealed.seal_receipt(decrypted.handle, accepted=True, reason="") is None
    with pytest.raises(ApplianceError):
        pair.leader.sealed.aggregate()


def test_reply_key_is_single_use(pair: Pair) -> None:
    pair.fetch_base()
    pair.start_round()
    decrypted = pair.deliver(pair.train())
    sealed = pair.leader.sealed.seal_receipt(decrypted.handle, accepted=True, reason="")
    pair.open_reply(sealed)
    with pytest.raises(RemoteError, match="already been used"):
        pair.open_reply(sealed)


def test_proposal_that_fails_decryption_is_not_stored(pair: Pair) -> None:
    body = pair.leader.sealed.seal_proposed(pair.base)
    with pytest.raises(RemoteError):
        pair.sealed.store_proposed(body, secrets.token_bytes(32), pair.base)
    assert pair.models.digests() == frozenset()


def test_training_fails_without_base_model_and_stops_on_request(pair: Pair) -> None:
    with pytest.raises(ApplianceError, match="base model is missing"):
        pair.train()
    pair.fetch_base()
    assignment = pair.participant.assign(pair.work_order())
    assignment.cancel("stop")
    assert pair.participant.train(assignment) is None
    assert pair.train() is not None


def test_initial_model_comes_from_trainer_with_task_metadata(pair: Pair) -> None:
    result = pair.participant.create_initial_model(pair.participant.assign(WorkOrder("first", 0, None, pair.study)))
    assert result.digest == pair.base
    assert (result.task, result.classes) == (pair.trainer.fingerprint, 10)
    assert pair.models.digests() == {pair.base}
    assert not pair.updates.weights.digests()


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


@pytest.mark.parametrize("strategy", ["median", "trimmed-mean", "norm-clipping"])
def test_configured_robust_strategy_tolerates_one_attacker(
    tmp_path: Path, keys: KeyPool, strategy: Literal["median", "trimmed-mean", "norm-clipping"]
) -> None:
    pair = Pair(tmp_path, keys, Aggregation(strategy))
    pair.start_round()
    honest = modified_base(pair, lambda array: array + np.float32(0.5))
    malicious = modified_base(pair, lambda array: array - np.float32(1e30))
    add_updates(pair, honest, malicious, honest)
    model = pair.leader_models.get(pair.leader.sealed.aggregate().digest)
    assert isinstance(model, bytes)
    expected = parse(honest, pair.layout)
    tolerance = 1.0 if strategy == "norm-clipping" else 0.0
    for name, array in parse(model, pair.layout).items():
        assert np.abs(array - expected[name]).max() <= tolerance


def with_base_metadata(pair: Pair, update: bytes) -> bytes:
    return b"".join(with_metadata(update, read_metadata(pair.leader_models.get(pair.base))))


def test_updates_do_not_carry_over_between_rounds(tmp_path: Path, keys: KeyPool) -> None:
    pair = Pair(tmp_path, keys, Aggregation("median"))
    for step in (0.5, 1.5):
        update = modified_base(pair, lambda array, step=step: array + np.float32(step))  # type: ignore[misc]
        pair.start_round()
        add_updates(pair, update, update, update)
        assert pair.leader_models.get(pair.leader.sealed.aggregate().digest) == with_base_metadata(pair, update)
        with pytest.raises(ApplianceError):
            pair.leader.sealed.aggregate()


def test_aggregation_fails_with_too_few_updates_for_strategy(tmp_path: Path, keys: KeyPool) -> None:
    pair = Pair(tmp_path, keys, Aggregation("median"))
    pair.start_round()
    add_updates(pair, *[modified_base(pair, lambda array: array)] * 2)
    with pytest.raises(ValueError, match="needs 3"):
        pair.leader.sealed.aggregate()


def test_round_fails_when_strategy_lacks_base_model(tmp_path: Path, keys: KeyPool) -> None:
    pair = Pair(tmp_path, keys, Aggregation("norm-clipping"))
    update = modified_base(pair, lambda array: array)
    pair.start_round()
    pair.leader_models.mark_for_deletion({pair.base})
    pair.leader_models.delete_marked()
    with pytest.raises(ApplianceError, match="is missing"):
        pair.leader.sealed.start_round(2, pair.base, pair.study, pair.initial)
    decrypted = pair.deliver(pair.save_update(update))
    with pytest.raises(ApplianceError, match="could not start"):
        pair.leader.sealed.add_update(decrypted.handle)
    with pytest.raises(ApplianceError, match="could not start"):
        pair.leader.sealed.aggregate()


def test_base_model_metrics_come_from_accepted_updates_only(tmp_path: Path, keys: KeyPool) -> None:
    pair = Pair(tmp_path, keys)
    content = pair.leader_models.get(pair.base)
    assert isinstance(content, bytes)
    local_counts = pair.trainer.evaluate_shared(content)
    pair.counts = local_counts.encode()
    pair.start_round()
    add_updates(pair, modified_base(pair, lambda array: -array))
    assert pair.leader.sealed.aggregate().metrics == local_counts.metrics(by_class=True)
    # Rejected updates are not included, and each round starts with empty statistics.
    pair.start_round()
    pair.counts = b"no counts"
    rejected = pair.deliver(pair.save_update(modified_base(pair, lambda array: array)))
    assert re.search(r"statistics .*wrong length", rejected.rejection)
    pair.counts = pair.no_counts
    add_updates(pair, modified_base(pair, lambda array: array))
    assert pair.leader.sealed.aggregate().metrics is None


def test_restore_rejects_corrupted_model(pair: Pair) -> None:
    assert pair.leader.restore_model(pair.base).digest == pair.base
    [file] = pair.leader_models._directory.glob("*.safetensors")
    file.write_bytes(b"damaged")
    with pytest.raises(ApplianceError, match="match its digest"):
        pair.leader.restore_model(pair.base)


def test_update_above_configured_sample_limit_is_rejected(tmp_path: Path, keys: KeyPool) -> None:
    pair = Pair(tmp_path, keys, Aggregation(most_samples=100))
    pair.start_round()
    update = modified_base(pair, lambda array: array)
    assert pair.deliver(pair.save_update(update, 100)).rejection == ""
    assert "1 to 100 samples, not 101" in pair.deliver(pair.save_update(update, 101)).rejection


def test_update_with_token_from_other_round_is_rejected(pair: Pair) -> None:
    pair.fetch_base()
    good = pair.models.get(pair.base)
    assert isinstance(good, bytes)
    pair.start_round()
    pending = pair.save_update(good)
    assert pair.deliver(pending).token
    pair.leader.sealed.start_round(1, pair.base, pair.study, pair.initial)
    decrypted = pair.deliver(pending)
    assert decrypted.token == b""
    assert "signature is not valid" in decrypted.rejection
    assert pair.sealed.seal_update(pending, pair.announcement, b"another token key", "float32") is None
    pair.leader.end_term()
    with pytest.raises(RemoteError, match="no round is open"):
        pair.leader.sealed.sign_token("node1", bytes(256))


def run_round(pair: Pair, term: int, step: float) -> bytes:
    """Run a round with three updates that each add ``step`` to the base; return the new model's bytes."""
    pair.start_round(term)
    add_updates(pair, *[modified_base(pair, lambda array: array + np.float32(step))] * 3)
    pair.base = pair.leader.sealed.aggregate().digest
    model = pair.leader_models.get(pair.base)
    assert isinstance(model, bytes)
    return model


@pytest.mark.parametrize("strategy", SERVER_OPTIMIZERS)
def test_optimizer_state_survives_leader_change(
    tmp_path: Path, keys: KeyPool, strategy: Literal["fedavgm", "fedadam", "fedyogi"]
) -> None:
    """The models are bit-identical whether one node leads all rounds or the leader changes every round."""
    steps, settings = [0.1, -0.2, 0.05, 0.0], Aggregation(strategy)
    one, many = Pair(tmp_path / "one", keys, settings), Pair(tmp_path / "many", keys, settings)
    assert one.base == many.base
    expected = [run_round(one, 1, step) for step in steps]
    for term, step in enumerate(steps, start=2):
        many.elect(term)
        assert run_round(many, term, step) == expected[term - 2]
    last, before = (parse_model(content, one.layout) for content in (expected[3], expected[2]))
    assert not np.array_equal(last["output.bias"], before["output.bias"]), "momentum alone moved the model"


def test_update_with_optimizer_state_is_rejected(tmp_path: Path, keys: KeyPool) -> None:
    pair = Pair(tmp_path, keys, Aggregation("fedadam"))
    model = run_round(pair, 1, 0.1)
    pair.start_round()
    assert pair.deliver(pair.save_update(model)).rejection == "the model has 18 tensors, and 6 are expected"


def test_evaluation_round_evaluates_base_and_creates_no_model(pair: Pair) -> None:
    pair.fetch_base()
    before = pair.leader_models.digests()
    pair.start_round(kind="judge")
    finished = pair.train("judge")
    assert finished is not None
    decrypted = pair.deliver(finished)
    assert (decrypted.rejection, decrypted.samples) == ("", pair.trainer.samples)
    pair.leader.sealed.add_update(decrypted.handle)
    result = pair.leader.sealed.aggregate()
    base = pair.models.get(pair.base)
    assert isinstance(base, bytes)
    assert (result.digest, result.metrics) == (pair.base, pair.trainer.evaluate_shared(base).metrics(by_class=True))
    assert pair.leader_models.digests() == before


def test_weights_are_rejected_in_evaluation_round_and_required_in_training(pair: Pair) -> None:
    weights, empty_model = modified_base(pair, lambda array: array), serialize({}, ())
    pair.start_round(kind="judge")
    assert pair.deliver(pair.save_update(weights)).rejection == "the model has 6 tensors, and 0 are expected"
    assert pair.deliver(pair.save_update(empty_model)).rejection == ""
    pair.start_round()
    assert pair.deliver(pair.save_update(empty_model)).rejection == "the model lacks the tensor hidden1.bias"
    assert pair.deliver(pair.save_update(weights)).rejection == ""


def test_evaluation_round_envelopes_have_equal_length(pair: Pair) -> None:
    """The length depends neither on the site's statistics nor on which library serialized its empty model."""
    pair.start_round(kind="judge")
    base = pair.leader_models.get(pair.base)
    assert isinstance(base, bytes)
    lengths = set()
    for counts, samples, empty_model in (
        (pair.no_counts, 1, serialize({}, ())),
        (pair.trainer.evaluate_shared(base).encode(), 10**12, safetensors.numpy.save({})),
    ):
        pair.counts = counts
        pending = pair.save_update(empty_model, samples)
        sealed = pair.sealed.seal_update(pending, pair.announcement, pair.token_key, "float32")
        assert isinstance(sealed, EnvelopeMessage)
        lengths.add(len(sealed.envelope))
    assert len(lengths) == 1
