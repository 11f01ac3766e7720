"""An unchanged LightningModule that takes part in a study: lightning_module.py SHARD SHARDS."""

import sys

import torch
from sklearn.datasets import load_digits
from torch import nn
from torch.utils.data import DataLoader, TensorDataset, random_split

from p2pfl_node import Site, declare_operators

declare_operators()  # Lightning imports torchvision, which otherwise fails with a CPU-only PyTorch

import lightning  # noqa: E402 - see above


class Classifier(lightning.LightningModule):
    def __init__(self) -> None:
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 10))

    def training_step(self, batch: list[torch.Tensor]) -> torch.Tensor:
        images, labels = batch
        return nn.functional.cross_entropy(self.layers(images), labels)

    def validation_step(self, batch: list[torch.Tensor]) -> None:
        images, labels = batch
        logits = self.layers(images)
        accuracy = (logits.argmax(1) == labels).float().mean()
        self.log("val_loss", nn.functional.cross_entropy(logits, labels))
        self.log("val_acc", accuracy)

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.Adam(self.parameters(), lr=1e-2)


shard, shards = map(int, sys.argv[1:])
digits = load_digits()
images = torch.tensor(digits.data[shard::shards]).float() / 16
labels = torch.tensor(digits.target[shard::shards])

torch.manual_seed(0)
training, validation = random_split(TensorDataset(images, labels), [0.8, 0.2])
model = Classifier()

with Site() as site:
    for work in site.work(first=model.state_dict()):
        model.load_state_dict(work.weights)
        # A new trainer for each round, because one that has reached max_epochs does not train again.
        trainer = lightning.Trainer(
            max_epochs=work.epochs,
            devices=1,
            logger=False,
            enable_checkpointing=False,
            enable_progress_bar=False,
            enable_model_summary=False,
        )

        [metrics] = trainer.validate(model, DataLoader(validation, batch_size=64))  # the global model: before fit
        trainer.fit(model, DataLoader(training, batch_size=32, shuffle=True))
        work.submit(model.state_dict(), samples=len(training), metrics=metrics, validation_samples=len(validation))
