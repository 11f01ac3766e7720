"""What ``test_trainer_checkpoints.py`` shares with other tests."""

import contextlib
import importlib
import random
import shutil
from pathlib import Path

import safetensors.torch
import torch
from torch import nn
from torch.optim.lr_scheduler import OneCycleLR
from torch.utils.data import DataLoader, IterableDataset

from p2pfl_node import declare_operators, federate_trainer
from tests.unit.site.one_site_study import OneSiteStudy

ROWS = [{"inputs": torch.tensor([float(number), 1.0]), "labels": torch.zeros(1)} for number in range(12)]


class KilledError(Exception):
    pass


class HalvingStudy(OneSiteStudy):
    def _ask(self, kind, round_, base):
        weights = super()._ask(kind, round_, base)
        if kind != "train":
            return weights
        return safetensors.torch.save({name: each / 2 for name, each in safetensors.torch.load(weights).items()})

    def weight(self, version):
        return safetensors.torch.load(self.models[version])["layer.weight"]


class Stream(IterableDataset):
    def __iter__(self):
        return iter(random.sample(ROWS, len(ROWS)))


class Script:
    """Records each step's rows and rate, and each validated model. The validation loss is lowest for ``best``."""

    def __init__(
        self,
        *,
        fatal_step=None,
        fatal_validation=None,
        create_scheduler=None,
        validates=True,
        rows=ROWS,
        best=None,
        accumulation=1,
        workers=0,
    ):
        declare_operators()
        torch.manual_seed(0)
        self.fatal_step = fatal_step
        self.fatal_validation = fatal_validation
        self.accumulation = accumulation
        self.workers = workers
        self.create_scheduler = create_scheduler or (lambda optimizer, steps: OneCycleLR(optimizer, 1e-3, steps))
        self.validation_rows = ROWS[:4] if validates else None
        self.training_rows = rows
        self.best = best
        self.rows, self.rates, self.validated = [], [], []

    def compute_loss(self, module, inputs, labels):
        if not module.training:
            if len(self.validated) == self.fatal_validation:
                raise KilledError
            self.validated.append(module.layer.weight.detach().clone())
            return torch.ones(()) if self.best is None else (module.layer.weight - self.best).abs().sum()
        if len(self.rates) == self.fatal_step:
            raise KilledError
        self.rows += inputs[:, 0].int().tolist()
        self.rates.append(self.optimizer.param_groups[0]["lr"])
        return nn.functional.mse_loss(module.layer(nn.functional.dropout(inputs)), labels)

    def join(self, study):
        val_samples = self.validation_rows and 12
        federate_trainer(self.trainer, train_samples=12, val_samples=val_samples, **(study.arguments if study else {}))


class Lightning(Script):
    further_callbacks = ()

    def run(self, study, *, epochs=None, steps=-1, checkpoint=None, stops_early=False, interval="step"):
        lightning = importlib.import_module("lightning.pytorch")
        script = self

        class Module(lightning.LightningModule):
            def training_step(self, batch, _):
                return script.compute_loss(self, **batch)

            def validation_step(self, batch, _):
                self.log("val_loss", script.compute_loss(self, **batch), logger=False)

            def configure_optimizers(self):
                script.optimizer = torch.optim.SGD(self.parameters(), 1e-3, momentum=0.9)
                scheduler = script.create_scheduler(script.optimizer, self.trainer.estimated_stepping_batches)
                config = {"scheduler": scheduler, "interval": interval, "monitor": "val_loss"}
                return {"optimizer": script.optimizer, "lr_scheduler": config}

        self.module = Module()
        self.module.layer = nn.Linear(2, 1)
        monitor = self.validation_rows and "val_loss"
        callbacks = [
            lightning.callbacks.ModelCheckpoint("best", monitor=monitor),
            lightning.callbacks.ModelCheckpoint("output", every_n_train_steps=1, save_top_k=-1),
            *self.further_callbacks,
        ]
        if stops_early:
            callbacks.append(lightning.callbacks.EarlyStopping("val_loss", patience=1))
        self.trainer = lightning.Trainer(
            max_epochs=epochs,
            max_steps=steps,
            callbacks=callbacks,
            logger=False,
            num_sanity_val_steps=0,
            accumulate_grad_batches=self.accumulation,
        )
        self.join(study)
        training = DataLoader(self.training_rows, 4, shuffle=self.training_rows is ROWS, num_workers=self.workers)
        validation = self.validation_rows and DataLoader(self.validation_rows, 4)
        self.trainer.fit(self.module, training, validation, ckpt_path=checkpoint)
        return self

    @staticmethod
    def checkpoints():
        return sorted(Path("output").glob("*.ckpt"), key=lambda path: path.stat().st_mtime_ns)

    @staticmethod
    def read_weight(path):
        return torch.load(path, weights_only=False)["state_dict"]["layer.weight"]

    def best_weight(self):
        return self.read_weight(self.trainer.checkpoint_callback.best_model_path)


class HuggingFace(Script):
    def run(self, study, *, epochs=3, steps=-1, checkpoint=None, stops_early=False, interval="step"):
        transformers = importlib.import_module("transformers")
        script = self

        class Module(nn.Module):
            def forward(self, inputs, labels):
                return {"loss": script.compute_loss(self, inputs, labels)}

        class Trainer(transformers.Trainer):
            def create_scheduler(self, num_training_steps, optimizer=None):
                self.lr_scheduler = script.create_scheduler(script.optimizer, num_training_steps)
                return self.lr_scheduler

        self.module = Module()
        self.module.layer = nn.Linear(2, 1)
        self.optimizer = torch.optim.SGD(self.module.parameters(), 1e-3, momentum=0.9)
        selection = {}
        if self.validation_rows:
            selection = {"eval_strategy": "steps", "eval_steps": 1, "metric_for_best_model": "loss"}
        arguments = transformers.TrainingArguments(
            "output",
            num_train_epochs=epochs,
            max_steps=steps,
            per_device_train_batch_size=4,
            gradient_accumulation_steps=self.accumulation,
            dataloader_num_workers=self.workers,
            save_steps=1,
            load_best_model_at_end=self.best is not None,
            report_to="none",
            **selection,
        )
        self.trainer = Trainer(
            self.module,
            arguments,
            train_dataset=self.training_rows,
            eval_dataset=self.validation_rows,
            optimizers=(self.optimizer, None),
            callbacks=[transformers.EarlyStoppingCallback()] if stops_early else [],
        )
        self.join(study)
        self.trainer.train(resume_from_checkpoint=checkpoint and str(checkpoint))
        return self

    @staticmethod
    def checkpoints():
        return sorted(Path("output").glob("checkpoint-*"), key=lambda path: int(path.name.partition("-")[2]))

    @staticmethod
    def read_weight(path):
        return safetensors.torch.load_file(path / "model.safetensors")["layer.weight"]

    def best_weight(self):
        return self.module.layer.weight.detach()


def play(directory, rounds):
    for name in ("output", "best"):
        shutil.rmtree(name, ignore_errors=True)
    return HalvingStudy(directory, rounds).running()


def run_with_restarts(library, study, fatal_steps, options, first_checkpoint=None, **length):
    """Run a script that resumes from its latest checkpoint, and return its last start."""
    for fatal_step in (*fatal_steps, None):
        script = library(fatal_step=fatal_step, **options)
        checkpoint = [first_checkpoint, *library.checkpoints()][-1]
        with contextlib.suppress(KilledError):
            script.run(study, checkpoint=checkpoint, **length)
    return script


def assert_same(one, other):
    torch.testing.assert_close(one, other, rtol=0, atol=0)
