"""Trains a 3D U-Net on one site's scans, and reports the global model's mean Dice."""

import argparse
import os

import numpy as np
import torch
from monai.data import DataLoader
from monai.utils import set_determinism
from pipeline import build_network, load_scans, loss_function, score_scan

from p2pfl_node import federate

parser = argparse.ArgumentParser()
parser.add_argument("--lr", type=float, default=0.01)
parser.add_argument("--batch-size", type=int, default=2)
parser.add_argument("--epochs", type=int, default=12)
args = parser.parse_args()

set_determinism(seed=0)
train_set = load_scans(os.environ["P2PFL_DATA"], "training")
val_set = load_scans(os.environ["P2PFL_DATA"], "validation")
model = build_network()
optimizer = torch.optim.Adam(model.parameters(), args.lr)


def evaluate():
    loss, dice = np.mean([score_scan(model, scan) for scan in val_set], axis=0)
    return {"loss": loss, "dice": dice}


for _ in federate(
    model, evaluate, train_samples=len(train_set), val_samples=len(val_set), keep=[optimizer], epochs=args.epochs
):
    model.train()
    for batch in DataLoader(train_set, batch_size=args.batch_size, shuffle=True):
        optimizer.zero_grad()
        loss_function(model(batch["image"]), batch["label"]).backward()
        optimizer.step()
