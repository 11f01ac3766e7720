"""``federate`` and ``federate_trainer`` with scores, against the node's side of the site API."""

import functools
import importlib
import os
import subprocess
import sys
from pathlib import Path

import msgspec
import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader

from appliance.common.errors import OperatorError
from appliance.federation.runtime.work_results import local_counts
from appliance.protocol.model_metadata import MAX_LOSS
from p2pfl_node import declare_operators, federate, federate_trainer
from tests.unit.site.one_site_study import OneSiteStudy, stepping

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("script_directory"), pytest.mark.filterwarnings("ignore")]

INPUTS = torch.randn(50, 4, generator=torch.Generator().manual_seed(0))
TARGETS = (INPUTS[:, 0] + INPUTS[:, 1] > 0).long()
ROWS = [{"inputs": inputs, "labels": label} for inputs, label in zip(INPUTS, TARGETS, strict=True)]
SIZES = {"train_samples": 50, "val_samples": 50}


class ClassifierStudy(OneSiteStudy):
    """Its orders have the classes and the metrics of its initial model."""

    def __init__(self, folder):
        super().__init__(folder, [1, 2])
        self.outputs = {}
        assign = self.node.assign
        self.node.assign = lambda order: assign(msgspec.structs.replace(order, **self.outputs))

    def _ask(self, kind, round_, base):
        weights = super()._ask(kind, round_, base)
        result = self.assignment.wait()
        if kind == "first":
            self.outputs.update(classes=result.classes, metrics=result.metrics)
        else:
            self.metrics = local_counts(self.assignment.order, result).metrics(by_class=True)
        return weights


class Classifier(nn.Module):
    def __init__(self):
        super().__init__()
        self.layer = nn.Linear(4, 2)

    def forward(self, inputs, labels):
        logits = self.layer(inputs)
        return {"loss": nn.functional.cross_entropy(logits, labels), "logits": logits}


def run_loop(study, evaluate):
    with study.running():
        model = nn.Linear(4, 2)
        list(stepping(model, federate(model, evaluate, **SIZES, **study.arguments)))


def fit_lightning(network, arguments):
    lightning = importlib.import_module("lightning.pytorch")

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.network = network

        def training_step(self, batch, _):
            return self.network(**batch)["loss"]

        def validation_step(self, batch, _):
            return {"logits": self.network(**batch)["logits"], "targets": batch["labels"]}

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 0.1)

    trainer = lightning.Trainer(max_epochs=2, logger=False, enable_checkpointing=False)
    federate_trainer(trainer, **arguments, scores=True)
    trainer.fit(Module(), DataLoader(ROWS, 16), DataLoader(ROWS, 16))


def fit_hugging_face(network, arguments):
    transformers = importlib.import_module("transformers")
    settings = transformers.TrainingArguments("output", num_train_epochs=2, learning_rate=0.02, report_to="none")
    trainer = transformers.Trainer(network, settings, train_dataset=ROWS, eval_dataset=ROWS)
    federate_trainer(trainer, **arguments, scores=True)
    trainer.train()


@pytest.mark.parametrize("fit", [fit_lightning, fit_hugging_face])
def test_trainer_reports_the_auroc_of_the_global_model(tmp_path, fit):
    declare_operators()
    torch.manual_seed(0)
    network = Classifier()
    with ClassifierStudy(tmp_path).running() as study:
        fit(network, SIZES | study.arguments)

    probabilities = network.layer(INPUTS).softmax(1)[:, 1].detach()
    is_ranked_rightly = probabilities[TARGETS == 1, None] > probabilities[TARGETS == 0]
    assert study.metrics.auroc == pytest.approx(is_ranked_rightly.float().mean().item(), abs=0.002)
    assert study.metrics.by_class.samples == tuple(TARGETS.bincount().tolist())


def test_persons_reach_the_nodes_minimum_counts(tmp_path):
    study = ClassifierStudy(tmp_path)
    persons = torch.where(TARGETS == 1, -1, torch.arange(50))
    run_loop(study, lambda: {"logits": list(INPUTS[:, 0].bfloat16()), "targets": TARGETS, "persons": persons})

    report = study.assignment.data_report
    assert report.has_small_class
    assert report.state.rows_per_person >= report.rows_per_person > 10


def test_nan_after_valid_scores_counts_as_a_diverged_model(tmp_path):
    study = ClassifierStudy(tmp_path)
    factors = iter([1.0])
    run_loop(study, lambda: {"logits": INPUTS[:, 0] * next(factors, torch.nan), "targets": TARGETS})

    assert study.metrics.loss == pytest.approx(MAX_LOSS)


def test_surplus_array_is_named_and_ends_no_study(tmp_path, notices):
    study = OneSiteStudy(tmp_path, [1])
    run_loop(study, lambda: {"loss": 1.0, "map_per_class": torch.ones(3)})
    assert (list(study.models), notices) == ([0, 1], {"not-numbers"})


def test_nan_in_the_first_scores_is_an_error():
    def evaluate():
        return {"logits": INPUTS[:, 0] * torch.nan, "targets": TARGETS}

    with pytest.raises(OperatorError, match="NaN"):
        list(federate(nn.Linear(4, 2), evaluate, epochs=1, **SIZES))


SPAWNING_SCRIPT = """
import sys

import torch
from torch.utils.data import DataLoader

from p2pfl_node import declare_operators, federate_trainer

declare_operators()
import lightning.pytorch as lightning


class Module(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(1, 1)

    def training_step(self, batch, _):
        return self.layer(batch[:, None].float()).square().mean()

    def validation_step(self, batch, _):
        return {"logits": batch - 10.5, "targets": batch > 10}

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.001)


if __name__ == "__main__":
    loader = DataLoader(torch.arange(25), 4)
    trainer = lightning.Trainer(max_epochs=2, accelerator="cpu", devices=2, strategy="ddp_spawn", logger=False)
    federate_trainer(trainer, train_samples=25, val_samples=25, site=sys.argv[1], study="s", scores=True)
    trainer.fit(Module(), loader, loader)
"""


@pytest.mark.release
@pytest.mark.timeout(400)
def test_lightning_gathers_each_sample_once_from_two_processes(tmp_path, monkeypatch):
    Path("train.py").write_text(SPAWNING_SCRIPT)
    monkeypatch.setenv("PYTHONPATH", str(Path(__file__).parents[3]), prepend=os.pathsep)
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    study = ClassifierStudy(tmp_path)
    study.node.wait_for_result = functools.partial(study.node.wait_for_result, within_s=300)  # for three imports
    with study.running():
        subprocess.run([sys.executable, "train.py", study.node.socket], check=True)

    assert study.metrics.by_class.correct == (11, 14)
