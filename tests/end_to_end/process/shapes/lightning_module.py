"""Lightning with checkpoints and early stopping. It resumes from its last checkpoint, and saves its best model."""

import os
import sys

import lightning
import torch
from lightning.pytorch.callbacks import EarlyStopping, ModelCheckpoint
from parts import BATCH_SIZE, compute_loss, create_network, read_rows
from torch.utils.data import DataLoader, DistributedSampler

from p2pfl_node import federate_trainer

LAST = "checkpoints/last.ckpt"


class Regression(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.network = create_network(dropout=0)

    def training_step(self, batch, _):
        return compute_loss(self.network, batch)

    def validation_step(self, batch, _):
        self.log("val_loss", compute_loss(self.network, batch))

    def configure_optimizers(self):
        optimizer = torch.optim.SGD(self.parameters(), lr=0.05, momentum=0.9)
        return [optimizer], [torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, self.trainer.max_epochs)]


site = int(sys.argv[1])
torch.manual_seed(site)
train_set, val_set = read_rows(site)
loader = DataLoader(train_set, BATCH_SIZE, sampler=DistributedSampler(train_set, num_replicas=1, rank=0))

checkpoints = ModelCheckpoint("checkpoints", monitor="val_loss", save_last=True)
early_stopping = EarlyStopping("val_loss", min_delta=10, patience=1)  # alone, it stops after the second epoch
trainer = lightning.Trainer(max_epochs=4, accelerator="cpu", callbacks=[checkpoints, early_stopping], logger=False)

federate_trainer(trainer, train_samples=len(train_set), val_samples=len(val_set))
trainer.fit(Regression(), loader, DataLoader(val_set, BATCH_SIZE), ckpt_path=LAST if os.path.exists(LAST) else None)

torch.save(torch.load(checkpoints.best_model_path)["state_dict"], "best.pt")
