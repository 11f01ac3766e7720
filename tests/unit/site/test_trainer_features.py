"""``federate_trainer`` with the features of Lightning and Hugging Face that real scripts use around their loop."""

import contextlib
import functools
import importlib
import multiprocessing
import os
import subprocess
import sys
from pathlib import Path

import pytest
import safetensors.torch
import torch
from torch import nn
from torch.utils.data import DataLoader

from p2pfl_node import declare_operators, federate_trainer
from tests.unit.site.one_site_study import OneSiteStudy
from tests.unit.site.trainer_checkpoints_helpers import (
    ROWS,
    HuggingFace,
    KilledError,
    Lightning,
    Stream,
    assert_same,
    play,
    run_with_restarts,
)

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("script_directory"), pytest.mark.filterwarnings("ignore")]

each_library = pytest.mark.parametrize("library", [Lightning, HuggingFace])
each_length = pytest.mark.parametrize("length", [{"epochs": 2}, {"steps": 6}], ids=["epochs", "steps"])


@each_library
def test_accumulated_steps_have_all_their_batches_through_restarts(tmp_path, library):
    options = {"accumulation": 2}
    with play(tmp_path / "calm", [1, 2, 3]) as calm:
        script = library(**options).run(calm, steps=7)
    with play(tmp_path / "killed", [1, 2, 2, 3]) as killed:
        run_with_restarts(library, killed, (3, 5), options, steps=7)

    assert script.rates[::2] == script.rates[1::2] == library().run(None, steps=7).rates
    assert sorted(script.rows[:48]) == sorted(4 * list(range(12)))
    assert_same(killed.final, calm.final)


@pytest.mark.release
@each_library
@each_length
def test_loader_with_workers_continues_after_a_restart(tmp_path, library, length):
    # As for a script's own imports. Since Python 3.14, each worker would otherwise repeat them.
    multiprocessing.set_forkserver_preload([library.__module__, "transformers.trainer"])
    options = {"workers": 1}
    with play(tmp_path / "calm", [1, 2]) as calm:
        library(**options).run(calm, **length)
    with play(tmp_path / "killed", [1, 2]) as killed:
        run_with_restarts(library, killed, (4,), options, **length)

    assert_same(killed.final, calm.final)


@pytest.mark.may_skip
@each_library
def test_stream_of_the_datasets_library_continues_after_a_restart(tmp_path, library):
    declare_operators()
    datasets = pytest.importorskip("datasets", reason="only make test-trainers installs it")
    table = datasets.Dataset.from_list([{name: each.tolist() for name, each in row.items()} for row in ROWS])
    options = {"rows": table.to_iterable_dataset(num_shards=3).shuffle(seed=0, buffer_size=5).with_format("torch")}
    with play(tmp_path / "calm", [1, 2, 3]) as calm:
        script = library(**options).run(calm, steps=7)
    with play(tmp_path / "killed", [1, 2, 2, 3]) as killed:
        run_with_restarts(library, killed, (3, 3), options, steps=7)

    assert script.rows == library(**options).run(None, steps=7).rows
    assert_same(killed.final, calm.final)


@each_library
@each_length
def test_restart_before_the_final_evaluation_ends_with_the_global_model(tmp_path, library, length, notices):
    with play(tmp_path, [1, 2]) as study:
        with pytest.raises(KilledError):
            library(fatal_validation=3).run(study, **length)
        script = library().run(study, checkpoint=library.checkpoints()[-1], **length)

    assert not script.rates
    assert_same(script.validated, [study.weight(2)])
    assert_same(script.module.layer.weight.detach(), study.weight(2))
    assert_same(library.read_weight(library.checkpoints()[-1]), study.weight(2))
    assert not notices


@each_length
def test_hugging_face_evaluates_and_saves_the_global_model_after_training(tmp_path, length):
    with play(tmp_path, [1, 2]) as study:
        script = HuggingFace().run(study, **length)
    script.validated.clear()

    assert "eval_loss" in script.trainer.evaluate()
    script.trainer.predict(ROWS[:4])
    script.trainer.save_model("final")
    script.trainer.save_state()

    assert_same(script.validated, 2 * [study.weight(2)])
    assert_same(HuggingFace.read_weight(Path("final")), study.weight(2))


def create_regression(lightning):
    class Regression(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.layer = nn.Linear(2, 1)

        def compute_loss(self, batch):
            return nn.functional.mse_loss(self.layer(batch["inputs"]), batch["labels"])

        def training_step(self, batch, _):
            loss = self.compute_loss(batch)
            self.log("train_loss", loss, on_epoch=True)
            return loss

        def validation_step(self, batch, _):
            self.log("val_loss", self.compute_loss(batch), sync_dist=True)
            self.log("weight", self.layer.weight[0, 0], logger=False)

        test_step = validation_step

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 1e-3, momentum=0.9)

    return Regression


@pytest.mark.parametrize("package", ["lightning.pytorch", "pytorch_lightning"])
@pytest.mark.parametrize("length", [{"max_epochs": 2}, {"max_steps": 7}], ids=["epochs", "steps"])
def test_lightning_with_its_defaults_and_a_data_module_tests_the_global_model(tmp_path, package, length):
    declare_operators()
    lightning = importlib.import_module(package)

    class Data(lightning.LightningDataModule):
        def setup(self, stage):
            self.rows = ROWS

        def train_dataloader(self):
            return DataLoader(self.rows, 4, shuffle=True)

        def val_dataloader(self):
            return DataLoader(self.rows, 4)

        test_dataloader = val_dataloader

    module = create_regression(lightning)()
    trainer = lightning.Trainer(**length)
    with play(tmp_path, [1, 2]) as study:
        federate_trainer(trainer, train_samples=12, val_samples=12, **study.arguments)
        trainer.fit(module, Data())

    expected = pytest.approx(study.weight(2)[0, 0].item())
    trainer.validate(module, Data())
    assert trainer.callback_metrics["weight"].item() == expected
    trainer.test(datamodule=Data(), ckpt_path="best")
    assert trainer.callback_metrics["weight"].item() == expected
    trainer.save_checkpoint("final.ckpt")
    assert_same(Lightning.read_weight("final.ckpt"), study.weight(2))


def train_manually(study, batches_per_step, fatal_batch=None, rows=ROWS):
    """Return the learning rate of each batch. A step of both optimizers counts twice in ``max_steps``."""
    declare_operators()
    lightning = importlib.import_module("lightning.pytorch")
    rates = []

    class TwoOptimizers(create_regression(lightning)):
        def training_step(self, batch, index):
            if len(rates) == fatal_batch:
                raise KilledError
            assert len(rates) < 100, "the optimizers never step"
            rates.append(self.lr_schedulers().get_last_lr()[0])

            self.manual_backward(self.compute_loss(batch))
            if (index + 1) % batches_per_step == 0:
                for optimizer in self.optimizers():
                    optimizer.step()
                    optimizer.zero_grad()
            if self.trainer.is_last_batch:
                self.lr_schedulers().step()

        def configure_optimizers(self):
            optimizers = [torch.optim.Adam([parameter]) for parameter in self.parameters()]
            return optimizers, [torch.optim.lr_scheduler.StepLR(optimizers[0], 1, 0.5)]

    torch.manual_seed(0)
    module = TwoOptimizers()
    module.automatic_optimization = False
    trainer = lightning.Trainer(max_steps=8, logger=False, enable_checkpointing=False)
    federate_trainer(trainer, train_samples=12, **(study.arguments if study else {}))
    trainer.fit(module, DataLoader(rows, 4, shuffle=rows is ROWS))
    assert trainer.global_step == 8
    return rates


@pytest.mark.parametrize("batches_per_step", [1, 3])
def test_manual_optimization_with_steps_trains_as_it_does_alone(tmp_path, batches_per_step):
    with play(tmp_path / "calm", [1, 2, 3, 4]) as calm:
        rates = train_manually(calm, batches_per_step)
    with play(tmp_path / "killed", [1, 2, 2, 3, 4]) as killed:
        with contextlib.suppress(KilledError):
            train_manually(killed, batches_per_step, fatal_batch=3)
        train_manually(killed, batches_per_step)

    assert rates == train_manually(None, batches_per_step)
    assert_same(killed.final, calm.final)


def test_manual_optimization_takes_as_many_batches_from_a_stream_as_its_steps_need(tmp_path):
    with play(tmp_path, [1, 2, 3, 4]) as study:
        rates = train_manually(study, 3, rows=Stream())

    assert len(rates) == 12


SPAWNING_SCRIPT = """
import sys

import torch
from torch.utils.data import DataLoader

from p2pfl_node import declare_operators, federate_trainer

declare_operators()
import lightning.pytorch as lightning


class Regression(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(2, 1)

    def training_step(self, batch, _):
        return self.layer(batch).square().mean()

    def validation_step(self, batch, _):
        self.log("val_loss", self.layer(batch).square().mean(), sync_dist=True)

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.1)


if __name__ == "__main__":
    module = Regression()
    loader = DataLoader(torch.randn(12, 2), 2)
    trainer = lightning.Trainer(max_steps=7, accelerator="cpu", devices=2, strategy="ddp_spawn", logger=False)
    federate_trainer(trainer, train_samples=12, val_samples=12, site=sys.argv[1], study="s")
    trainer.fit(module, loader, loader)
    torch.save(module.state_dict(), "final.pt")
"""


@pytest.mark.release
@pytest.mark.timeout(400)
def test_lightning_spawns_two_processes_and_ends_with_the_global_model(tmp_path, monkeypatch):
    Path("train.py").write_text(SPAWNING_SCRIPT)
    monkeypatch.setenv("PYTHONPATH", str(Path(__file__).parents[3]), prepend=os.pathsep)
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    study = OneSiteStudy(tmp_path, [1, 2])
    study.node.wait_for_result = functools.partial(study.node.wait_for_result, within_s=300)  # for three imports
    with study.running():
        subprocess.run([sys.executable, "train.py", study.node.socket], check=True)

    assert_same(dict(torch.load("final.pt")), study.final)
    assert not study.final["layer.weight"].equal(safetensors.torch.load(study.models[1])["layer.weight"])
