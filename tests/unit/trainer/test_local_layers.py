"""Local layers (FedBN) stay at the site, and each global model is used with the layers that belong to it."""

import io
from functools import partial

import pytest
import torch
from torch import nn

from appliance.aggregation.counts import Counts
from appliance.aggregation.serialization import parse, serialize
from appliance.common.clock import system_clock
from appliance.common.errors import OperatorError
from appliance.protocol.settings import Privacy, Rounds
from appliance.protocol.study import Study
from appliance.site.work_orders import WorkOrder
from appliance.trainer.export.program import export_program
from appliance.trainer.privacy.study_setup import open_account
from appliance.trainer.process.study_session import Session
from appliance.trainer.task import Samples
from appliance.trainer.trainer import Trainer
from appliance.trainer.training import local_layer_store
from appliance.trainer.training.local_layer_store import DELETION_GRACE_S, LocalLayerPruner, LocalLayerStore
from appliance.trainer.training.shared_tensors import Network
from tests.unit.trainer.any_model_helpers import NEVER_STOP, SETTINGS, CustomTask, Tied, rows, with_batchnorm

STUDY = Study("fedbn", training=SETTINGS)
TASK = CustomTask(partial(with_batchnorm, None), local_layers=(nn.BatchNorm1d,))

pytestmark = pytest.mark.slow


def start(directory, study=STUDY, task=TASK):
    """Return the trainer of a new process."""
    return Trainer(SETTINGS, task, layer_store=LocalLayerStore(directory, study))


def train(trainer, base, round_):
    return trainer.train(base, round=round_, stop=NEVER_STOP)


def run_study(trainer, rounds=3):
    """Return the models of a study with one site, and each round's result."""
    models, results = [trainer.initial_model()], []
    for round_ in range(1, rounds + 1):
        results.append(train(trainer, models[-1], round_))
        models.append(results[-1].weights)
    return models, results


def samples_in(result):
    return Counts.none(3).decode_like(result.counts).cases


@pytest.mark.parametrize(
    ("make", "patterns", "shared"),
    [
        (with_batchnorm, (nn.BatchNorm1d,), {"0.weight", "3.weight", "3.bias"}),
        (with_batchnorm, nn.BatchNorm1d, {"0.weight", "3.weight", "3.bias"}),
        (with_batchnorm, ("[13]",), {"0.weight"}),
        (with_batchnorm, ("*.running_*", "*.bias"), {"0.weight", "1.weight", "3.weight"}),
        (Tied, "outwards", {"inwards.bias"}),
    ],
)
def test_local_layers_are_not_in_update(tmp_path, make, patterns, shared):
    trainer = start(tmp_path, task=CustomTask(make, local_layers=patterns))
    assert parse(train(trainer, trainer.initial_model(), 1).weights, trainer.layout).keys() == shared
    assert trainer.fingerprint != Trainer(SETTINGS, CustomTask(make)).fingerprint


@pytest.mark.parametrize("patterns", [("head",), (nn.BatchNorm2d,), ("1", nn.ReLU), ("*",), (nn.ReLU(),)])
def test_pattern_that_selects_nothing_or_everything_is_rejected(patterns):
    with pytest.raises(OperatorError, match="local_layers"):
        Network(CustomTask(with_batchnorm, local_layers=patterns), 0)


def test_dry_run_counts_local_parameters(tmp_path):
    trainer = start(tmp_path)
    assert "16 parameters and 17 buffer values stay" in trainer.dry_run(trainer.initial_model())
    assert not [*tmp_path.iterdir()]


def test_layers_persist_across_rounds_and_restarts(tmp_path):
    models, results = run_study(Trainer(SETTINGS, TASK))
    for round_, expected in enumerate(results, start=1):
        assert train(start(tmp_path), models[round_ - 1], round_) == expected
    assert {path.stat().st_mode & 0o777 for path in tmp_path.rglob("*")} == {0o600, 0o700}


def test_repeated_round_and_rollback_start_from_layers_of_their_base(tmp_path):
    trainer = start(tmp_path)
    models, results = run_study(trainer)
    assert train(trainer, models[2], 3) == results[2]
    assert train(trainer, models[0], 1) == results[0]
    assert trainer.evaluate_shared(models[1]).encode() == results[1].counts
    # The site misses the round after the rollback: the next model must not get the layers of the abandoned ones.
    trainer.evaluate_shared(models[3])
    assert trainer.network.local_tensors()["1.num_batches_tracked"] == 10


def test_interrupted_round_resumes_bit_identically(tmp_path):
    models, results = run_study(start(tmp_path / "whole"))
    train(start(tmp_path), models[0], 1)
    order = WorkOrder("train", 2, "sha256:" + "0" * 64, STUDY, study_round=2)
    reports = iter(["", "", "", "pause"])

    def execute(report):
        session = Session(start(tmp_path), 9.0, tmp_path / "checkpoint", system_clock, report_interval_s=0.0)
        return session.execute(order, lambda: models[1], report)

    assert execute(lambda *_: next(reports)) is None
    assert list(tmp_path.glob("checkpoint/*"))
    assert execute(lambda *_: "") == results[1]


@pytest.mark.parametrize("damage", [None, "*.layers", "index"], ids=["joins late", "corrupt layers", "corrupt index"])
def test_site_without_trained_layers_trains_but_shares_no_metrics(tmp_path, damage):
    models, results = run_study(start(tmp_path if damage else tmp_path / "other"))
    for path in tmp_path.rglob(damage or "nothing"):
        path.write_bytes(b"corrupt")
    late = train(start(tmp_path), models[3], 4)
    assert (samples_in(results[0]), samples_in(late)) == (200, 0)
    assert samples_in(train(start(tmp_path), late.weights, 5)) == 200


def test_study_inherits_layers_of_its_initial_model(tmp_path):
    models, results = run_study(start(tmp_path))
    study = Study("again", initial="study:fedbn", training=SETTINGS, rounds=Rounds(last=0))

    def evaluate(directory):
        session = Session(start(directory, study), 0.0, directory / "checkpoint", system_clock)
        return session.execute(WorkOrder("judge", 9, "", study), lambda: models[2], lambda *_: "")

    assert evaluate(tmp_path).counts == results[2].counts
    with pytest.raises(OperatorError, match="local_layers"):
        evaluate(tmp_path / "another site")


def test_disk_use_is_bounded_and_ends_with_study(tmp_path, monkeypatch):
    monkeypatch.setattr(local_layer_store, "MAX_BYTES", 1)
    run_study(start(tmp_path), 6)
    pruner = LocalLayerPruner(tmp_path)
    for studies, now in (([], 0), ([STUDY.digest], 1), ([], DELETION_GRACE_S)):
        pruner.prune(studies, now)
        assert len([*tmp_path.rglob("*.layers")]) == local_layer_store.MIN_VERSIONS + 1
    pruner.prune([], 2 * DELETION_GRACE_S)
    assert not [*tmp_path.rglob("*.layers")]


def test_export_needs_and_includes_trained_layers(tmp_path):
    trainer, store = start(tmp_path), LocalLayerStore(tmp_path, STUDY)
    models, _ = run_study(trainer)
    with pytest.raises(OperatorError, match="--own"):
        export_program(TASK, models[2], {})
    with pytest.raises(OperatorError, match="no trained local layers"):
        export_program(TASK, models[3], {}, layer_store=store)
    program = torch.export.load(io.BytesIO(export_program(TASK, models[2], {}, layer_store=store))).module()
    loss = TASK.loss(program(TASK.held_out.features), TASK.held_out.targets).item()
    assert loss == pytest.approx(trainer.evaluate(models[2]).loss, abs=1e-5)


def test_privacy_budget_rejects_local_layers(tmp_path):
    study = Study("dp", rounds=Rounds(last=2), privacy=Privacy("sealed", epsilon=1.0))
    with pytest.raises(OperatorError, match="local_layers"):
        open_account(tmp_path, "digits", None, study, CustomTask(Tied, local_layers=("outwards",)))


def shifted_accuracy(directory, local_layers, seed=0):
    """Return the pooled accuracy after FedAvg over three sites whose features differ in offset and scale."""
    sites = []
    for number, (offset, scale) in enumerate([(0.0, 1.0), (3.0, 0.5), (-2.0, 2.0)]):
        offsets = offset * torch.tensor([1.0, -1.0, 0.0, 0.5])
        training, held_out = (
            Samples(each.features * scale + offsets, each.targets)
            for each in (rows(100 * seed + number, 100), rows(100 * seed + 10 + number, 300))
        )
        task = CustomTask(with_batchnorm, training, held_out=held_out, local_layers=local_layers)
        sites.append(start(directory / str(number), task=task))
    model, layout = sites[0].initial_model(), sites[0].layout
    for round_ in range(1, 6):
        updates = [parse(train(site, model, round_).weights, layout) for site in sites]
        model = serialize({name: sum(each[name] for each in updates) / 3 for name in updates[0]}, layout)
    return sum((site.evaluate_shared(model) for site in sites), Counts.none(3)).metrics().accuracy


def test_local_batchnorm_helps_sites_with_shifted_features(tmp_path):
    assert shifted_accuracy(tmp_path, (nn.BatchNorm1d,)) > shifted_accuracy(tmp_path, ()) + 0.2
