"""Bad data is reported as bad data, divergence as divergence, and neither distorts the pooled statistics."""

import itertools
import math
import threading
from functools import partial

import numpy as np
import pytest
import torch
from sklearn.metrics import roc_auc_score
from torch import nn
from torch.nn import functional

from appliance.aggregation.counts import Counts
from appliance.aggregation.serialization import serialize
from appliance.common.errors import OperatorError
from appliance.protocol.model_metadata import MAX_LOSS
from appliance.protocol.settings import Privacy, Rounds, Training
from appliance.protocol.study import Study
from appliance.task_types.tabular_options import parse_options
from appliance.trainer.datasets.sample_datasets import UnevenSamplesError
from appliance.trainer.privacy.noisy_statistics import PerSampleEvaluator
from appliance.trainer.privacy.study_setup import open_account
from appliance.trainer.tabular.task import RegressionTask, TabularTask
from appliance.trainer.task import Samples, Stored
from appliance.trainer.trainer import Trainer
from appliance.trainer.training.sample_checks import BadSampleError, SampleChecker
from tests.unit.trainer.any_model_helpers import SETTINGS, CustomLoop, CustomTask, rows, with_batchnorm
from tests.unit.trainer.bad_samples_helpers import INDEX, LINEAR, check, damaged, train

pytestmark = pytest.mark.slow


def huge_model(trainer):
    return serialize({each.name: np.full(each.shape, 1e30, np.float32) for each in trainer.layout}, trainer.layout)


@pytest.mark.parametrize("run", [train, check])
@pytest.mark.parametrize(("attribute", "name"), [("training", "training"), ("held_out", "validation")])
@pytest.mark.parametrize(
    ("part", "value", "cause"),
    [
        ("features", math.nan, "NaN in its features"),
        ("features", -math.inf, "infinity in its features"),
        ("targets", 4711, "out of range"),
        ("targets", -1, "out of range"),
    ],
)
def test_bad_sample_is_named_by_set_and_index(run, attribute, name, part, value, cause):
    task = CustomTask(with_batchnorm)
    setattr(task, attribute, damaged(part, value))
    with pytest.raises(BadSampleError, match=f"sample {INDEX} of the {name} set .*{cause}") as raised:
        run(Trainer(SETTINGS, task))
    assert "4711" not in str(raised.value)
    assert raised.value.__suppress_context__


def regression(value):
    features = rows(count=200).features
    return damaged("targets", value, Samples(features, features[:, :3].sigmoid()))


def token_rows():
    return Samples(rows(count=200).features.abs().long().clamp(max=3), rows(count=200).targets)


class Saturated(nn.Linear):
    """Gives a finite loss for an infinite input, but no finite gradient."""

    def forward(self, inputs):
        return super().forward(inputs).tanh()


def sigmoid_network():
    return nn.Sequential(LINEAR(), nn.Sigmoid())


def with_data(make, data, **hooks):
    return CustomTask(make, data, held_out=Samples(data.features[:20], data.targets[:20]), **hooks)


@pytest.mark.parametrize("run", [train, check])
@pytest.mark.parametrize(
    ("task", "cause"),
    [
        (with_data(LINEAR, regression(math.nan), classes=0, loss=nn.L1Loss()), "NaN in its target"),
        (with_data(LINEAR, regression(math.inf), classes=0, loss=nn.MSELoss()), "infinity in its target"),
        (with_data(LINEAR, regression(9.97e36), classes=0, loss=nn.MSELoss()), "beyond"),
        (with_data(sigmoid_network, regression(2.0), classes=0, loss=nn.BCELoss()), "out of range"),
        (with_data(LINEAR, damaged("targets", 3), classes=0, loss=nn.CrossEntropyLoss()), "out of range"),
        (with_data(partial(Saturated, 4, 3), damaged("features", math.inf)), "infinity in its features"),
        (with_data(partial(nn.EmbeddingBag, 4, 3), damaged("features", 4, token_rows())), "token"),
        (with_data(LINEAR, damaged("features", -99.0), inputs=lambda each: (each + 9).log()), "finite values"),
    ],
)
def test_bad_training_sample_is_found_with_other_losses_and_networks(run, task, cause):
    with pytest.raises(BadSampleError, match=f"sample {INDEX} of the training set .*{cause}"):
        run(Trainer(SETTINGS, task))


def test_validation_outlier_is_not_mistaken_for_diverged_model():
    task = CustomTask(LINEAR, regression(0.5), held_out=regression(1e12), classes=0, loss=nn.MSELoss())
    with pytest.raises(BadSampleError, match=f"sample {INDEX} of the validation"):
        train(Trainer(SETTINGS, task))


def test_one_hot_target_with_two_classes_is_named():
    data = Samples(rows(count=200).features, functional.one_hot(rows(count=200).targets))
    data.targets[INDEX] = 1
    with pytest.raises(BadSampleError, match=f"sample {INDEX} of the training set does not mark exactly one"):
        train(Trainer(SETTINGS, CustomTask(LINEAR, data)))


@pytest.mark.parametrize("odd", [0, INDEX])
def test_dry_run_finds_single_training_sample_of_another_shape(odd):
    data = Stored([(torch.ones(4 + (index == odd)), 1) for index in range(200)])
    task = CustomTask(LINEAR, data, inputs=lambda features: features[:, :4])
    with pytest.raises(UnevenSamplesError):
        check(Trainer(Training(batch_size=2), task))


@pytest.mark.parametrize("task_class", [TabularTask, RegressionTask])
def test_missing_values_of_table_are_not_blamed_for_diverged_model(task_class):
    data, options = damaged("features", math.nan), {"label": "y", "numbers": [*"abcd"]}
    if task_class is TabularTask:
        options["classes"] = [*"xyz"]
    else:
        data = Samples(data.features, data.targets.float())
    trainer = Trainer(SETTINGS, task_class(parse_options(options), data, data, 0))
    assert check(trainer)
    assert trainer.evaluate(huge_model(trainer)).loss == MAX_LOSS


def test_bad_sample_is_found_after_custom_loop():
    class Loop(CustomLoop):
        def fit(self, network, settings, tell):
            self.loss(network(self.training.features), self.training.targets).backward()
            torch.optim.SGD(network.parameters(), 0.1).step()

    with pytest.raises(BadSampleError, match=f"sample {INDEX} of the training"):
        train(Trainer(SETTINGS, Loop(LINEAR, damaged("features", math.nan))))


def test_search_of_slow_dataset_ends_at_timeout():
    task = CustomTask(LINEAR, Stored([(torch.ones(4), 1)] * 5000))
    checker = SampleChecker(task, torch.device("cpu"), LINEAR(), is_training=True)
    assert 0 < checker.scan(10, clock=partial(next, itertools.count(0, 10))) < 5000


class Imputing(nn.Sequential):
    def __init__(self):
        super().__init__(nn.Linear(4, 8), nn.Linear(8, 3))

    def forward(self, inputs):
        return super().forward(inputs.nan_to_num())


def test_nan_that_network_handles_is_valid_even_if_model_diverges():
    data = damaged("features", math.nan)
    task = CustomTask(Imputing, data, held_out=data)
    trainer = Trainer(SETTINGS, task)
    assert check(trainer)
    assert trainer.evaluate(train(trainer).weights).samples == 200
    diverged = trainer.evaluate_shared(huge_model(trainer)).metrics()
    assert (diverged.loss, diverged.accuracy, diverged.samples) == (MAX_LOSS, 0, 200)
    with pytest.raises(OperatorError, match=r"round 2 diverged.*learning_rate"):
        Trainer(Training(learning_rate=1e30), task).train(trainer.initial_model(), round=2, stop=threading.Event())


def test_divergence_is_recognized_if_loss_rejects_nan():
    data = regression(0.5)
    task = CustomTask(
        lambda: nn.Sequential(Imputing(), nn.Softmax(1)), data, held_out=data, classes=0, loss=nn.BCELoss()
    )
    trainer = Trainer(Training(learning_rate=1e30, epochs=3), task)
    assert trainer.evaluate(huge_model(trainer)).loss == MAX_LOSS
    with pytest.raises(OperatorError, match="diverged"):
        train(trainer)


def test_missing_targets_that_loss_masks_are_valid():
    def masked(outputs, targets):
        return functional.mse_loss(outputs[~targets.isnan()], targets[~targets.isnan()])

    data = regression(math.nan)
    data.targets[:16] = math.nan
    trainer = Trainer(Training(batch_size=1), CustomTask(LINEAR, data, held_out=data, classes=0, loss=masked))
    metrics = trainer.evaluate(train(trainer).weights)
    assert metrics.samples == 184
    assert metrics.loss < 1


def test_unlabelled_samples_are_not_counted_and_count_stays_rounded():
    data = rows(count=200)
    data.targets[::3] = -100
    labelled = Samples(data.features[data.targets >= 0], data.targets[data.targets >= 0])
    mixed, plain = (
        Trainer(SETTINGS, CustomTask(LINEAR, held_out=each), share_subset=True) for each in (data, labelled)
    )
    assert mixed.evaluate_shared(mixed.initial_model()) == plain.evaluate_shared(plain.initial_model())
    assert mixed.evaluate_loaded().samples == len(labelled)


def test_infinite_custom_metric_is_undefined():
    task = CustomTask(LINEAR, metrics={"ratio": lambda _, targets: 1 / targets.clamp(max=1)})
    trainer = Trainer(SETTINGS, task)
    counts = trainer.evaluate_shared(trainer.initial_model())
    assert counts.metrics().own == {"ratio": 1.0}
    assert counts.defined == {"ratio": int((task.held_out.targets > 0).sum())}


@pytest.mark.parametrize(("part", "value"), [("features", math.nan), ("targets", 7)])
def test_private_round_omits_bad_sample_and_only_check_names_it(tmp_path, part, value):
    data = damaged(part, value)
    task = CustomTask(LINEAR, data, held_out=data)
    study = Study(
        "dp", training=Training(batch_size=100, epochs=3), rounds=Rounds(last=2), privacy=Privacy("sealed", epsilon=8.0)
    )
    trainer = Trainer(study.training, task, account=open_account(tmp_path, "digits", None, study, task))
    assert train(trainer) is not None
    assert trainer.evaluate_loaded().samples == 199
    evaluate = partial(PerSampleEvaluator(task, trainer.device, 1, 100).evaluate, trainer.network.module)
    with_bad, without = evaluate(), evaluate(indices=torch.arange(200)[torch.arange(200) != INDEX])
    assert (with_bad.cases, with_bad.right) == (without.cases, without.right)
    assert with_bad.loss == pytest.approx(without.loss, rel=1e-5)
    with pytest.raises(BadSampleError, match=f"sample {INDEX}"):
        check(trainer)


# --- multi-label -----------------------------------------------------------------------------------------------------


def label_rows(dtype=torch.int64):
    features = rows(count=200).features
    return Samples(features, (features[:, :3] > 0).to(dtype))


@pytest.mark.parametrize("dtype", [torch.int64, torch.bool, torch.uint8, torch.float64])
def test_multi_label_metrics_match_scikit_learn(dtype):
    data = label_rows(dtype)
    trainer = Trainer(SETTINGS, CustomTask(LINEAR, data, held_out=data, multi_label=True))
    assert "3 labels" in check(trainer)
    model = train(trainer).weights
    metrics = Counts.empty_for(trainer).decode_like(trainer.evaluate_shared(model).encode()).metrics()
    logits = trainer.network.module(data.features.to(trainer.device)).detach().cpu()
    assert metrics.auroc == pytest.approx(roc_auc_score(data.targets.long(), logits), abs=0.01)
    assert metrics.accuracy == pytest.approx(((logits > 0) == data.targets.bool()).all(1).float().mean().item())
    assert metrics.loss == pytest.approx(
        functional.binary_cross_entropy_with_logits(logits, data.targets.float()).item(), 1e-4
    )
    assert trainer.fingerprint != Trainer(SETTINGS, CustomTask(LINEAR)).fingerprint


@pytest.mark.parametrize("attribute", ["training", "held_out"])
def test_multi_label_target_of_minus_one_is_bad_data(attribute):
    task = CustomTask(LINEAR, label_rows(), held_out=label_rows(), multi_label=True)
    setattr(task, attribute, damaged("targets", -1, label_rows()))
    with pytest.raises(BadSampleError, match=f"0 or 1.*sample {INDEX}"):
        train(Trainer(SETTINGS, task))


def test_undeclared_multi_label_task_passes_with_hint():
    def loss(outputs, targets):
        return functional.binary_cross_entropy_with_logits(outputs, targets.float())

    task = CustomTask(LINEAR, label_rows(), held_out=label_rows(), classes=0, loss=loss)
    assert "multi_label" in check(Trainer(SETTINGS, task))
