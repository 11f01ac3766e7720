"""Unusual networks, losses and targets give the values of plain PyTorch, or an error that names the cause."""

import math
import random
import threading
from functools import partial

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn import functional

from appliance.common.errors import OperatorError
from appliance.protocol.settings import Data, TaskSettings, Training
from appliance.tensors.nested_tensors import CPU, to_device
from appliance.trainer import image_tasks
from appliance.trainer.loading import task_loader
from appliance.trainer.personalization.federation_gain import compare_without_ensemble
from appliance.trainer.task import Samples, Stored
from appliance.trainer.trainer import Trainer
from appliance.trainer.training.sample_checks import BadSampleError
from tests.unit.trainer.any_model_helpers import SETTINGS, CustomLoop, CustomTask, equal, interrupted, rows, trained
from tests.unit.trainer.bad_samples_helpers import INDEX, LINEAR, check, damaged, train


def evaluated(task):
    """Return the metrics of the untrained network, and its outputs for the whole validation set."""
    trainer = Trainer(SETTINGS, task)
    metrics, outputs = trainer.evaluate_loaded(), trainer.network.module(task.held_out.features.to(trainer.device))
    return metrics, to_device(outputs, CPU)


def accuracy(logits, targets):
    return pytest.approx((logits.argmax(1) == targets).float().mean().item())


def test_custom_network_is_never_shared_between_threads(monkeypatch):
    monkeypatch.setattr("os.sched_getaffinity", lambda _: set(range(8)))
    threads = set()
    evaluated(CustomTask(LINEAR, inputs=lambda features: threads.add(threading.get_ident()) or features))
    assert threads == {threading.get_ident()}


def one_hot(row):
    data = rows(count=200)
    targets = functional.one_hot(data.targets).float()
    targets[INDEX] = torch.tensor(row)
    return Samples(data.features, targets)


@pytest.mark.parametrize("attribute", ["training", "held_out"])
@pytest.mark.parametrize("row", [(0, 0, 0), (1, 1, 0), (-100, -100, -100), (2, -1, 0)])
def test_class_probabilities_must_sum_to_one(attribute, row):
    task = CustomTask(LINEAR)
    setattr(task, attribute, one_hot(row))
    with pytest.raises(BadSampleError, match=f"sample {INDEX} .*exactly one class"):
        train(Trainer(SETTINGS, task))


@pytest.mark.parametrize(("classes", "row"), [(3, (0.33, 0.33, 0.33)), (0, (0, 0, 0)), (0, (1, 1, 0))])
def test_rounded_probabilities_and_weights_without_classes_are_valid(classes, row):
    data = one_hot(row)
    metrics, logits = evaluated(CustomTask(LINEAR, held_out=data, classes=classes))
    assert metrics.loss == pytest.approx(functional.cross_entropy(logits, data.targets).item(), abs=1e-5)


def ranking_loss(outputs, targets):
    scores = outputs[:, 1] - outputs[:, 0]
    return functional.softplus(scores[targets == 0][None] - scores[targets == 1][:, None]).mean()


def test_labelled_samples_count_although_their_batch_has_no_loss(caplog):
    data = Samples(rows(count=800).features, (torch.arange(800) < 2).long())
    metrics, logits = evaluated(CustomTask(LINEAR, held_out=data, loss=ranking_loss))
    assert (metrics.samples, metrics.accuracy) == (800, accuracy(logits, data.targets))
    assert metrics.loss == pytest.approx(ranking_loss(logits, data.targets).item(), rel=0.15)
    assert "undefined" in caplog.text


def test_weighted_loss_is_not_biased_by_sorted_rows():
    data, loss = rows(count=2000), nn.CrossEntropyLoss(torch.tensor([1.0, 1.0, 20.0]))
    order = data.targets.argsort()
    data = Samples(data.features[order] * 3, data.targets[order])
    metrics, logits = evaluated(CustomTask(LINEAR, held_out=data, loss=loss))
    assert metrics.loss == pytest.approx(loss.cpu()(logits, data.targets).item(), rel=0.01)


class Squeezed(nn.Linear):
    def forward(self, inputs):
        return super().forward(inputs).squeeze()


def squeezed_task(**hooks):
    data = Samples(rows(count=161).features, (rows(count=161).targets == 0).float())
    clean = Samples(data.features.clone(), data.targets)
    hooks = {"held_out": clean, "classes": 0, "loss": nn.BCEWithLogitsLoss(), **hooks}
    return CustomTask(partial(Squeezed, 4, 1), data, **hooks)


def needs_distinct_samples(outputs, targets):
    if len(outputs.unique()) < 2 and outputs.numel() < 3:
        raise ValueError
    return functional.binary_cross_entropy_with_logits(outputs, targets)


@pytest.mark.parametrize("hooks", [{}, {"loss": needs_distinct_samples}])
@pytest.mark.parametrize("attribute", ["training", "held_out"])
def test_nan_is_found_if_single_samples_fail(attribute, hooks):
    task = squeezed_task(**hooks)
    damaged("features", math.nan, getattr(task, attribute))
    with pytest.raises(BadSampleError, match=f"sample {INDEX} .*NaN"):
        train(Trainer(SETTINGS, task))


def test_squeezed_network_is_evaluated_on_single_samples():
    trainer = Trainer(SETTINGS, squeezed_task())
    initial, model = trainer.initial_model(), train(trainer).weights
    assert trainer.evaluator.evaluate(trainer.network.module, indices=torch.arange(1)).cases == 1
    gain = compare_without_ensemble(trainer, model, partial(trainer.network.load, initial), threading.Event())
    assert gain.saved == pytest.approx(trainer.evaluate(initial).loss - trainer.evaluate(model).loss)


def sequence_task(make, features):
    data = Samples(features, torch.arange(200).reshape(40, 5) % 3)
    return CustomTask(make, data, held_out=data, classes=0)


@pytest.mark.parametrize(("make", "axis"), [(partial(nn.Linear, 5, 5), 2), (partial(nn.Conv1d, 5, 5, 1), 1)])
def test_class_axis_is_found_for_as_many_tokens_as_classes(make, axis):
    task = sequence_task(make, rows(count=250).features.reshape(40, 5, 5))
    metrics, logits = evaluated(task)
    expected = functional.cross_entropy(logits.movedim(axis, 1), task.held_out.targets)
    assert metrics.loss == pytest.approx(expected.item(), abs=1e-5)


def test_unknown_class_axis_is_rejected():
    task = sequence_task(lambda: nn.Sequential(nn.Linear(4, 25), nn.Unflatten(1, (5, 5))), rows(count=40).features)
    with pytest.raises(OperatorError, match=r"class axis.*Task\.loss"):
        check(Trainer(SETTINGS, task))


def noise():
    return np.random.uniform(0.5, 1) * random.uniform(0.5, 1)


class Noisy(nn.Linear):
    def __init__(self):
        super().__init__(4, 3)
        self.scale = noise()

    def forward(self, inputs):
        return super().forward(inputs * self.scale * noise())


class NoisyLoop(CustomLoop):
    def fit(self, network, settings, tell):
        network.bias.data += noise()


def test_numpy_and_python_generators_are_seeded():
    task, results = CustomTask(Noisy), []
    for seed in (1, 2):
        np.random.seed(seed)
        random.seed(seed)
        results.append([train(Trainer(SETTINGS, each)) for each in (task, NoisyLoop(Noisy))])
    assert results[0] == results[1]
    assert equal(interrupted(task, 3), trained(task))


def test_factory_draws_same_numbers_after_restart(monkeypatch, tmp_path):
    monkeypatch.setattr(image_tasks, "ann", lambda *_: CustomTask(LINEAR, drawn=(noise(), torch.rand(1).item())))
    first, second = (task_loader.load(TaskSettings(name="ann"), Data(), tmp_path).drawn for _ in range(2))
    assert first == second


def test_other_ignored_label_is_rejected_with_remedy():
    task = CustomTask(LINEAR, held_out=damaged("targets", 255), loss=nn.CrossEntropyLoss(ignore_index=255))
    with pytest.raises(BadSampleError, match=r"-100.*classes = 0"):
        check(Trainer(SETTINGS, task))


@pytest.mark.parametrize("run", [train, check])
def test_fill_value_that_overflows_batch_norm_is_named(run):
    def make():
        return nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.Tanh(), nn.Linear(8, 3))

    with pytest.raises(BadSampleError, match=f"sample {INDEX} of the training set has a value beyond"):
        run(Trainer(SETTINGS, CustomTask(make, damaged("features", 9.97e36))))


class WithHiddenState(nn.Linear):
    def forward(self, inputs):
        return super().forward(inputs), inputs[None]


def test_unlabelled_samples_with_hidden_state_among_outputs():
    data = damaged("targets", -100)
    metrics, (logits, _) = evaluated(CustomTask(partial(WithHiddenState, 4, 3), held_out=data))
    is_labelled = data.targets >= 0
    assert (metrics.samples, metrics.accuracy) == (199, accuracy(logits[is_labelled], data.targets[is_labelled]))


def test_too_few_logits_are_not_blamed_on_data():
    with pytest.raises(OperatorError, match="one logit per class"):
        check(Trainer(SETTINGS, CustomTask(partial(nn.Linear, 4, 2))))


def test_unreadable_sample_is_named_without_its_content(caplog):
    class Files(list):
        def __getitem__(self, index):
            return torch.full((4,), float(super().__getitem__(index))), 1

    files = Files(["1"] * INDEX + ["Jane Doe", "1"])
    with pytest.raises(OperatorError, match=f"sample {INDEX} .*ValueError") as raised:
        train(Trainer(Training(), CustomTask(LINEAR, Stored(files))))
    assert "Jane" not in str(raised.value)
    assert "Jane" in caplog.text
