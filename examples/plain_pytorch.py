"""An ordinary PyTorch script that trains alone, or in a study. digit_sites.py writes its data."""

import argparse
import os
from pathlib import Path

import numpy as np
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from p2pfl_node import federate


def read(path):
    arrays = np.load(path)
    return TensorDataset(torch.tensor(arrays["images"]) / 255, torch.tensor(arrays["labels"]).long())


def create_model():
    return nn.Sequential(nn.Flatten(), nn.Linear(784, 64), nn.ReLU(), nn.Linear(64, 10))


@torch.no_grad()
def measure(model, dataset):
    images, labels = dataset.tensors
    logits = model(images)
    loss = nn.functional.cross_entropy(logits, labels)
    accuracy = (logits.argmax(1) == labels).float().mean()
    return loss, accuracy


def main():
    parser = argparse.ArgumentParser()
    parser.add_argument("--data", type=Path, default=os.environ.get("P2PFL_DATA", "a"))
    parser.add_argument("--epochs", type=int, default=10)
    parser.add_argument("--lr", type=float, default=0.02)
    args = parser.parse_args()

    torch.manual_seed(0)
    train_set = read(args.data / "train.npz")
    val_set = read(args.data / "val.npz")
    model = create_model()
    optimizer = torch.optim.SGD(model.parameters(), lr=args.lr, momentum=0.9)
    scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, T_max=args.epochs)

    def evaluate():
        loss, accuracy = measure(model, val_set)
        train_loss, _ = measure(model, train_set)
        return {"loss": loss, "accuracy": accuracy, "train_loss": train_loss}

    for _epoch in federate(
        model,
        evaluate,
        train_samples=len(train_set),
        val_samples=len(val_set),
        keep=[optimizer, scheduler],
        epochs=args.epochs,
    ):
        for images, labels in DataLoader(train_set, batch_size=32, shuffle=True):
            optimizer.zero_grad()
            nn.functional.cross_entropy(model(images), labels).backward()
            optimizer.step()
        scheduler.step()


if __name__ == "__main__":
    main()
