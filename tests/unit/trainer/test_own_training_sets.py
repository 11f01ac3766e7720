"""A task with its own ``fit`` passes any value with a length as its training set, as it could in release 0.6."""

import threading

import pytest
import torch
from torch import nn
from torch.utils.data import (
    BatchSampler,
    DataLoader,
    Dataset,
    IterableDataset,
    SequentialSampler,
    SubsetRandomSampler,
    TensorDataset,
    WeightedRandomSampler,
)

from appliance.common.errors import OperatorError
from appliance.protocol.settings import Data, TaskSettings, Training
from appliance.protocol.study import Study
from appliance.trainer.evaluation.sample_history import SampleHistory
from appliance.trainer.export.program import check_no_data_leak
from appliance.trainer.loading import task_loader
from appliance.trainer.process.study_session import load_site_task
from appliance.trainer.trainer import Trainer
from p2pfl_node import Samples, Task

FEATURES = torch.randn(64, 4, generator=torch.Generator().manual_seed(0))
LABELS = (FEATURES[:, 0] > 0).long()
DATASET = TensorDataset(FEATURES, LABELS)


class Linear(Task):
    name = "linear"
    classes = 2

    def __init__(self, training):
        super().__init__(training, Samples(-FEATURES[:40], 1 - LABELS[:40]))

    def network(self):
        return nn.Linear(4, 2)


class OwnFit(Linear):
    def fit(self, network, settings, tell):
        self.seen = [self.training]
        self.loss(network(FEATURES), LABELS).backward()
        network.weight.data -= 0.5 * network.weight.grad


class Stream:
    def __len__(self):
        return len(DATASET)

    def __iter__(self):
        return iter(DATASET)


class StreamDataset(Stream, IterableDataset):
    pass


class Records:
    def __len__(self):
        return len(DATASET)

    def __getitem__(self, index):
        return {"image": FEATURES[index], "source": object()}


TRAINING_SETS = {
    "dictionary of patients": ({f"p{index}": row for index, row in enumerate(FEATURES)}, 64),
    "tuple of samples": (tuple(FEATURES), 64),
    "eight volumes": (list(FEATURES[:8]), 8),
    "nine volumes": (list(FEATURES[:9]), 9),
    "paths": ([f"{index}.nii" for index in range(12)], 12),
    "records": (Records(), 64),
    "iterable": (Stream(), 64),
    "list of batches": (list(DataLoader(DATASET, 4)), 16),
    "columns": ((FEATURES, LABELS), 2),
    "loader": (DataLoader(DATASET, 8), 64),
    "drop_last": (DataLoader(DATASET, 10, shuffle=True, drop_last=True), 64),
    "subset sampler": (DataLoader(DATASET, 8, sampler=SubsetRandomSampler(range(20))), 20),
    "oversampling": (DataLoader(DATASET, 8, sampler=WeightedRandomSampler([1] * 64, 500)), 64),
    "batch sampler": (DataLoader(DATASET, batch_sampler=BatchSampler(range(20), 8, drop_last=False)), 20),
    "uneven batches": (DataLoader(DATASET, batch_sampler=[range(3), range(3, 15)]), 15),
    "no batch size": (DataLoader(DATASET, None), 64),
    "sampler of batches": (DataLoader(DATASET, None, sampler=BatchSampler(SequentialSampler(DATASET), 8, False)), 64),
    "sampler of lists": (DataLoader(DATASET, None, sampler=[[0, 1, 2], [3, 4]]), 5),
    "loader of an iterable": (DataLoader(StreamDataset(), 8), 64),
}


def train(trainer):
    return trainer.train(trainer.initial_model(), round=1, stop=threading.Event())


def load(task, monkeypatch, directory):
    """Load a task as a site does. Return it with its weight."""
    monkeypatch.setattr(task_loader, "load", lambda *_, **__: task_loader.wrap_datasets(task))
    study = Study(name="own", task=TaskSettings(name="own:make"))
    history = SampleHistory(directory, study)
    return load_site_task(study, {study.task.data: Data()}, directory, None, node="node0", strict=True, history=history)


@pytest.mark.parametrize("name", TRAINING_SETS)
def test_own_fit_gets_its_value_and_every_count_is_the_weight(name, monkeypatch, tmp_path):
    training, weight = TRAINING_SETS[name]
    task, samples = load(OwnFit(training), monkeypatch, tmp_path)
    trainer = Trainer(Training(), task)

    report = trainer.dry_run(trainer.initial_model())
    result = train(trainer)

    assert task.seen[0] is training
    assert (samples, result.samples) == (weight, weight)
    assert f"{weight} training rows" in report
    [weight_row] = [row for row in report.splitlines() if row.split()[0] == "weight"]
    assert weight_row.split()[1] == f"{weight},"
    assert "must count samples" in weight_row
    assert ["must count samples" in note for note in task.notes] == ([True] if weight < 10 else [])


def test_loader_with_sample_ids_stays_unchanged(monkeypatch, tmp_path):
    class Identified(OwnFit):
        def sample_ids(self, dataset):
            return range(64) if dataset is loader else range(100, 140)

    loader = DataLoader(DATASET, 8)
    task, samples = load(Identified(loader), monkeypatch, tmp_path)
    assert (task.training, samples) == (loader, 64)


@pytest.mark.parametrize("training", [iter(DATASET), torch.tensor(1), DataLoader(Dataset())])
def test_value_without_a_length_is_rejected(training):
    with pytest.raises(OperatorError, match="__len__"):
        Trainer(Training(), OwnFit(training))


def test_loader_without_batches_is_empty():
    with pytest.raises(OperatorError, match="empty"):
        Trainer(Training(), OwnFit(DataLoader(DATASET, 65, drop_last=True)))


def test_check_names_a_bad_sample_but_leaves_a_plain_dataset_to_fit():
    features = FEATURES.clone()
    features[17] = torch.nan

    trainer = Trainer(Training(), OwnFit(TensorDataset(features, LABELS)))
    _, warning = trainer.dry_run(trainer.initial_model()).split("WARNING")
    assert "17" in warning

    trainer = Trainer(Training(), OwnFit(Samples(features, LABELS)))
    with pytest.raises(OperatorError, match="17"):
        trainer.dry_run(trainer.initial_model())


def test_error_of_fit_is_not_blamed_on_samples_in_its_own_format():
    class Failing(Linear):
        def fit(self, network, settings, tell):
            raise RuntimeError("shapes differ")

    with pytest.raises(RuntimeError, match="shapes differ"):
        train(Trainer(Training(), Failing(Records())))


def test_lazy_network_takes_its_shapes_from_the_validation_set():
    class Lazy(OwnFit):
        def network(self):
            return nn.LazyLinear(2)

    assert train(Trainer(Training(), Lazy(Stream()))).samples == 64


def test_export_rejects_a_view_of_a_loaders_data():
    with pytest.raises(OperatorError, match="view"):
        check_no_data_leak(OwnFit(DataLoader(DATASET, 8)), {"prototype": FEATURES[0]})


@pytest.mark.slow
def test_attribute_max_grad_norm_clips_the_built_in_loop_but_not_an_own_fit():
    def step_norm(base, limit):
        class Named(base):
            max_grad_norm = limit

            def optimizer(self, parameters, settings):
                return torch.optim.SGD(parameters, 0.5)

        trainer = Trainer(Training(epochs=1, batch_size=64), Named(Samples(FEATURES, LABELS)))
        before = trainer.network.module.weight.detach().clone()
        train(trainer)
        return (trainer.network.module.weight - before).norm().item()

    assert step_norm(Linear, 0.001) <= 0.0005 < step_norm(Linear, None)
    assert step_norm(OwnFit, 0.001) == step_norm(OwnFit, None)
