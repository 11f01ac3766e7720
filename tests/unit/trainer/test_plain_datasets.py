"""A task takes any map-style dataset, and treats it as ``Stored`` does."""

import copy
from functools import partial
from pathlib import Path

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.data import ChainDataset, ConcatDataset, DataLoader, Dataset, IterableDataset, Subset, TensorDataset

from appliance.common.errors import OperatorError
from appliance.protocol.settings import Data, TaskSettings
from appliance.trainer.datasets.plain_datasets import wrap_datasets
from appliance.trainer.datasets.rearrangement import rearrange
from appliance.trainer.loading import task_code, task_loader
from appliance.trainer.personalization import local_model
from appliance.trainer.trainer import Trainer
from p2pfl_node import Samples, Stored
from tests.unit.trainer.any_model_helpers import SETTINGS, CustomTask
from tests.unit.trainer.privacy.sample_isolation_helpers import FEATURES, LABELS, noiseless, picky, train

TENSORS = TensorDataset(FEATURES, LABELS)
TEXTS = [f"report {index}" for index in range(len(LABELS))]


class Pairs:
    """A dataset that derives from no class of PyTorch."""

    def __init__(self, label=int, features=FEATURES):
        self.label = label
        self.features = features

    def __len__(self):
        return len(LABELS)

    def __getitem__(self, index):
        return self.features[index], self.label(int(LABELS[index]))


def create_task(training, held_out=None):
    held_out = training if held_out is None else held_out
    task = CustomTask(partial(nn.Linear, 4, 4), held_out=held_out, classes=4)
    task.training = training
    return task


def results(dataset):
    trainer = Trainer(SETTINGS, create_task(dataset))
    trainer.dry_run(trainer.initial_model())
    return train(trainer).weights, trainer.evaluate_loaded(), trainer.fingerprint


DATASETS = {
    "tensors": TENSORS,
    "concatenated subsets": ConcatDataset([Subset(TENSORS, range(5)), Subset(TENSORS, range(5, 12))]),
    "int": Pairs(),
    "numpy": Pairs(np.uint8, FEATURES.numpy()),
    "numpy array": Pairs(np.array),
    "list": list(TENSORS),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", DATASETS)
def test_dataset_gives_same_results_as_samples(name):
    assert results(DATASETS[name]) == results(Samples(FEATURES, LABELS))


def test_checkpoints_of_a_wrapped_dataset_stay_valid():
    plain, stored = (Trainer(SETTINGS, create_task(dataset)) for dataset in (TENSORS, Stored(TENSORS)))
    assert plain.config_digest == stored.config_digest


@pytest.mark.slow
def test_private_training_omits_bad_sample_and_check_names_it():
    dataset = [*TENSORS, (torch.full([4], torch.nan), torch.tensor(0))]
    trainer = noiseless(picky, dataset, dataset)
    assert train(trainer) == train(noiseless(picky))
    with pytest.raises(OperatorError, match="12"):
        trainer.dry_run(trainer.initial_model())


def test_hooks_can_still_use_the_dataset():
    task = wrap_datasets(create_task(Pairs()))
    assert copy.copy(task.training).features is FEATURES

    subset = rearrange(task.training, np.array([7, 2]), task.held_out, np.array([]))
    for dataset, indices in ((task.training, range(12)), (subset, [7, 2])):
        [(features, _)] = DataLoader(dataset, batch_size=12)
        assert torch.equal(features, FEATURES[list(indices)])


class OwnLoop(CustomTask):
    def __init__(self, training):
        super().__init__(partial(nn.Linear, 4, 4), held_out=TENSORS, classes=4)
        self.training = training

    def fit(self, network, settings, tell):
        self.seen = [self.training]


class SizedStream(IterableDataset):
    def __iter__(self):
        return iter(TENSORS)

    def __len__(self):
        return len(TENSORS)


@pytest.mark.parametrize("training", [Pairs(), SizedStream(), FEATURES, FEATURES.numpy(), list(FEATURES)])
def test_own_loop_gets_what_its_task_has_passed(training):
    task = OwnLoop(training)
    trainer = Trainer(SETTINGS, task)
    train(trainer)

    assert task.seen[0] is training
    assert task.training is training or isinstance(training, Pairs), "the other hooks get the same value"
    assert isinstance(task.held_out, Stored)
    assert trainer.samples == len(TENSORS)
    assert trainer.config_digest, "a result can be stored"


def test_error_of_an_own_loop_is_not_blamed_on_its_training_set():
    class Failing(OwnLoop):
        def fit(self, network, settings, tell):
            raise RuntimeError("shapes differ")

    with pytest.raises(RuntimeError, match="shapes differ"):
        train(Trainer(SETTINGS, Failing(FEATURES)))


def test_local_only_training_is_skipped_if_only_an_own_loop_can_read_the_training_set():
    assert "map-style" in local_model._skip_reason(Trainer(SETTINGS, OwnLoop(FEATURES)))


@pytest.mark.parametrize(
    "columns",
    [
        (FEATURES, LABELS),
        [FEATURES, LABELS],
        (FEATURES, FEATURES, LABELS),
        (TEXTS, LABELS.tolist()),
        [FEATURES.tolist(), LABELS.tolist()],
        list(zip(*TENSORS, strict=True)),
        [TENSORS] * 10,
        {"features": FEATURES, "labels": LABELS},
    ],
)
def test_columns_are_rejected_unless_an_own_loop_reads_them(columns):
    with pytest.raises(OperatorError, match=r"training set.*TensorDataset"):
        Trainer(SETTINGS, create_task(columns, TENSORS))

    task = OwnLoop(columns)
    assert Trainer(SETTINGS, task).samples == len(columns)
    task.held_out = columns
    with pytest.raises(OperatorError, match=r"validation set.*TensorDataset"):
        wrap_datasets(task)


@pytest.mark.parametrize(
    ("value", "cause"),
    [
        (DataLoader(TENSORS), "DataLoader"),
        (ChainDataset([]), "IterableDataset"),
        ("scans", "path"),
        (Path("scans"), "path"),
        (FEATURES, "Tensor,"),
        ((FEATURES, LABELS), "tuple"),
        (Dataset(), "__len__"),
        (iter(TENSORS), "__getitem__"),
    ],
)
def test_loader_names_what_is_no_map_style_dataset(value, cause, monkeypatch, tmp_path):
    monkeypatch.setitem(globals(), "make", lambda *_: create_task(TENSORS, value))
    monkeypatch.setattr(task_code, "verify_requirements", lambda *_: None)
    with pytest.raises(OperatorError, match=f"validation set.*{cause}"):
        task_loader.load(TaskSettings(name=f"{__name__}:make"), Data(), tmp_path)
