"""A Lightning script that trains alone, or in a study. digit_sites.py writes its data."""

import os
from pathlib import Path

import lightning
import numpy as np
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from p2pfl_node import federate_trainer


class Classifier(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(nn.Flatten(), nn.Linear(784, 64), nn.ReLU(), nn.Dropout(0.1), nn.Linear(64, 10))

    def training_step(self, batch):
        images, labels = batch
        return nn.functional.cross_entropy(self.layers(images), labels)

    def validation_step(self, batch):
        images, labels = batch
        logits = self.layers(images)
        accuracy = (logits.argmax(1) == labels).float().mean()
        self.log("val_loss", nn.functional.cross_entropy(logits, labels))
        self.log("val_acc", accuracy)

    def configure_optimizers(self):
        optimizer = torch.optim.Adam(self.parameters())
        steps = self.trainer.estimated_stepping_batches  # of the whole study
        scheduler = torch.optim.lr_scheduler.OneCycleLR(optimizer, max_lr=5e-3, total_steps=steps)
        return [optimizer], [{"scheduler": scheduler, "interval": "step"}]


def read(name):
    arrays = np.load(Path(os.environ.get("P2PFL_DATA", "a"), name))
    return TensorDataset(torch.tensor(arrays["images"]) / 255, torch.tensor(arrays["labels"]).long())


lightning.seed_everything(0)
train_set = read("train.npz")
val_set = read("val.npz")

trainer = lightning.Trainer(max_epochs=10, logger=False, enable_checkpointing=False, enable_progress_bar=False)
federate_trainer(trainer, train_samples=len(train_set), val_samples=len(val_set))
trainer.fit(Classifier(), DataLoader(train_set, batch_size=32, shuffle=True), DataLoader(val_set, batch_size=64))
