"""``federate_trainer`` with the trainers of Lightning and Hugging Face, against the node's side of the site API."""

import contextlib
import importlib

import pytest
import safetensors.torch
import torch
from torch import nn
from torch.utils.data import DataLoader

from appliance.common.errors import OperatorError
from appliance.site.work import Work
from p2pfl_node import declare_operators, federate_trainer
from tests.unit.site.one_site_study import AmendedStudy, OneSiteStudy, RepeatingStudy

pytestmark = [
    pytest.mark.slow,
    pytest.mark.usefixtures("script_directory"),
    pytest.mark.filterwarnings("ignore"),  # the libraries' advice about workers and memory pinning
]


class KilledError(Exception):
    pass


class Network(nn.Module):
    """Records the learning rate of each step, and may be killed in one."""

    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(4, 8), nn.Dropout(), nn.Linear(8, 1))
        self.register_buffer("scale", torch.tensor(0.5))
        self.rates = []
        self.fatal_step = None
        self.get_optimizer = None

    def forward(self, inputs, labels):
        if self.training:
            if len(self.rates) == self.fatal_step:
                raise KilledError
            self.rates.append(self.get_optimizer().param_groups[0]["lr"])
        return {"loss": nn.functional.mse_loss(self.layers(inputs * self.scale), labels)}


def rows():
    return [{"inputs": torch.randn(4), "labels": torch.randn(1)} for _ in range(12)]


def lightning_trainer(network, epochs, package="lightning.pytorch", rate=0.1, **settings):
    lightning = importlib.import_module(package)

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.network = network

        def training_step(self, batch, _):
            return self.network(**batch)["loss"] * (1 + self.current_epoch + self.global_step)

        def validation_step(self, batch, _):
            self.log("val_loss", self.network(**batch)["loss"])

        def configure_optimizers(self):
            optimizer = torch.optim.Adam(self.parameters())
            scheduler = torch.optim.lr_scheduler.OneCycleLR(optimizer, rate, self.trainer.estimated_stepping_batches)
            return [optimizer], [{"scheduler": scheduler, "interval": "step"}]

    trainer = lightning.Trainer(max_epochs=epochs, logger=False, enable_checkpointing=False, **settings)
    network.get_optimizer = lambda: trainer.optimizers[0]
    loaders = DataLoader(rows(), 4, shuffle=True), DataLoader(rows(), 4)
    return trainer, lambda: trainer.fit(Module(), *loaders)


def hugging_face_trainer(network, epochs, strategy="epoch", rate=0.1, **settings):
    transformers = importlib.import_module("transformers")
    arguments = transformers.TrainingArguments(
        "output",
        num_train_epochs=epochs,
        learning_rate=rate,
        per_device_train_batch_size=4,
        eval_strategy=strategy,
        save_strategy=strategy,
        load_best_model_at_end=True,
        report_to="none",
        **settings,
    )
    trainer = transformers.Trainer(network, arguments, train_dataset=rows(), eval_dataset=rows())
    network.get_optimizer = lambda: trainer.optimizer
    return trainer, trainer.train


def train(create_trainer, epochs, study=None, fatal_step=None, **settings):
    declare_operators()
    torch.manual_seed(0)
    network = Network()
    network.fatal_step = fatal_step
    trainer, fit = create_trainer(network, epochs, **settings)
    federate_trainer(trainer, train_samples=12, val_samples=12, **(study.arguments if study else {}))
    fit()
    return network


def assert_same(one, other):
    torch.testing.assert_close(one, other, rtol=0, atol=0)


@pytest.mark.parametrize("create_trainer", [lightning_trainer, hugging_face_trainer])
class TestTrainers:
    @pytest.mark.release
    def test_schedule_spans_the_study_whatever_the_script_asks_for(self, tmp_path, create_trainer):
        with OneSiteStudy(tmp_path, [1, 2], epochs=2).running() as study:
            network = train(create_trainer, 1, study)

        assert network.rates[:12] == train(create_trainer, 4).rates
        models = [safetensors.torch.load(model) for model in study.models.values()]
        weights = [value for model in models for name, value in model.items() if name.endswith("0.weight")]
        assert any(network.layers[0].weight.equal(weight) for weight in weights[1:])

    def test_restarts_and_repeated_rounds_do_not_change_the_model(self, tmp_path, create_trainer):
        with OneSiteStudy(tmp_path / "calm", [1, 2, 3]).running() as calm:
            train(create_trainer, 3, calm)
        with OneSiteStudy(tmp_path / "repeated", [1, 1, 2, 3, 3]).running() as repeated:
            train(create_trainer, 3, repeated)
        with OneSiteStudy(tmp_path / "killed", [1, 2, 3]).running() as killed:
            for fatal_step in (1, 4, 4, None):
                with contextlib.suppress(KilledError):
                    train(create_trainer, 3, killed, fatal_step)

        assert_same(killed.final, calm.final)
        assert_same(repeated.final, calm.final)

    @pytest.mark.release
    def test_amendment_without_a_change_gives_the_uninterrupted_model(self, tmp_path, monkeypatch, create_trainer):
        with OneSiteStudy(tmp_path / "calm", [1, 2, 3]).running() as calm:
            train(create_trainer, 3, calm)

        study = AmendedStudy(tmp_path, monkeypatch, last=3)
        with study.training(1):
            train(create_trainer, 3, study)
        study.amend()
        with study.training(2, 3):
            train(create_trainer, 3, study)
        assert_same(study.final, calm.final)

    def test_amended_rate_and_length_take_effect(self, tmp_path, monkeypatch, create_trainer):
        expected = train(create_trainer, 3, rate=0.01).rates
        study = AmendedStudy(tmp_path, monkeypatch, last=2)
        with study.training(1, 2):
            train(create_trainer, 2, study)

        study.amend(last=3)
        with study.trying(), pytest.raises(SystemExit):
            train(create_trainer, 3, study, rate=0.01)
        with study.training(3):
            assert train(create_trainer, 3, study, rate=0.01).rates == expected[6:]

    @pytest.mark.release
    def test_late_site_has_the_schedule_of_the_others(self, tmp_path, create_trainer):
        with OneSiteStudy(tmp_path, [3]).running() as study:
            late = train(create_trainer, 3, study)
        assert late.rates == train(create_trainer, 3).rates[6:]

    def test_script_ends_with_the_final_model_after_it_has_yielded(self, tmp_path, monkeypatch, create_trainer):
        with OneSiteStudy(tmp_path, [1, 2]).running_with_final_yield(monkeypatch) as study:
            alone = train(create_trainer, 2, study)
        with study.finished():
            restarted = train(create_trainer, 2, study)

        assert restarted.rates == []
        assert_same(restarted.state_dict(), alone.state_dict())


@pytest.mark.parametrize("create_trainer", [lightning_trainer, hugging_face_trainer])
@pytest.mark.parametrize("settings", [{}, pytest.param({"max_steps": 9}, marks=pytest.mark.release)])
def test_round_without_a_step_is_repeated_as_if_it_had_not_been_tried(tmp_path, monkeypatch, create_trainer, settings):
    with OneSiteStudy(tmp_path / "calm", [1, 2, 3]).running() as calm:
        train(create_trainer, 3, calm, **settings)

    forward = Network.forward

    def forward_with_detached_loss(network, inputs, labels):
        loss = forward(network, inputs, labels)["loss"]
        is_faulty = network.training and 3 < len(network.rates) <= 6
        return {"loss": loss.detach().requires_grad_() if is_faulty else loss}

    monkeypatch.setattr(Network, "forward", forward_with_detached_loss)
    with RepeatingStudy(tmp_path / "repeated", [1, 2, 2, 3]).running() as repeated:
        train(create_trainer, 3, repeated, **settings)

    assert repeated.failures == [(2, "no-step")]
    assert_same(repeated.final, calm.final)


@pytest.mark.release
def test_trainer_that_stops_early_is_an_error(tmp_path):
    with pytest.raises(OperatorError, match="patience"), OneSiteStudy(tmp_path, [1, 2]).running() as study:
        train(lightning_trainer, 2, study, package="pytorch_lightning", max_time={"seconds": 0})


def test_other_object_is_refused():
    with pytest.raises(OperatorError, match="federate"):
        federate_trainer(Network(), train_samples=1, val_samples=1)


@pytest.mark.may_skip
def test_metrics_are_those_of_the_global_model_despite_weight_averaging(tmp_path, monkeypatch):
    losses = []
    submit = Work.submit

    def record(work, weights, **arguments):
        losses.append(arguments["metrics"]["val_loss"])
        return submit(work, weights, **arguments)

    monkeypatch.setattr(Work, "submit", record)
    declare_operators()
    pytest.importorskip("lightning", minversion="2.6", reason="earlier versions lack WeightAveraging")
    averaging = importlib.import_module("lightning.pytorch.callbacks").WeightAveraging()
    for name, callbacks in {"plain": [], "averaged": [averaging]}.items():
        with OneSiteStudy(tmp_path / name, [1]).running() as study:
            train(lightning_trainer, 1, study, callbacks=callbacks)

    assert losses[:3] == losses[3:]
