"""A PyTorch script with differential privacy, in a study that has an epsilon. digit_sites.py writes its data.

Only ``train_private`` may learn from the data. The scaling, the classes and the schedule are therefore constants. The
validation set is a file of its own: with ``random_split``, one more row would move other rows between the two sets.
"""

import argparse
import os
from pathlib import Path

import numpy as np
import torch
from torch import nn
from torch.utils.data import TensorDataset

from p2pfl_node import federate, train_private


def read(path):
    arrays = np.load(path)
    return TensorDataset(torch.tensor(arrays["images"]) / 255, torch.tensor(arrays["labels"]).long())


def main():
    parser = argparse.ArgumentParser()
    parser.add_argument("--data", type=Path, default=os.environ.get("P2PFL_DATA", "a"))
    parser.add_argument("--epochs", type=int, default=10)
    parser.add_argument("--lr", type=float, default=0.1)
    args = parser.parse_args()

    torch.manual_seed(0)  # for the initial model; the batches and the noise never come from a seed
    train_set = read(args.data / "train.npz")
    val_set = read(args.data / "val.npz")
    model = nn.Sequential(nn.Flatten(), nn.Linear(784, 10))  # the noise grows with the number of parameters
    optimizer = torch.optim.SGD(model.parameters(), lr=args.lr, momentum=0.9)
    scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, T_max=args.epochs)

    @torch.no_grad()
    def evaluate():  # in a private study, only this site sees these numbers
        images, labels = val_set.tensors
        logits = model(images)
        loss = nn.functional.cross_entropy(logits, labels)
        accuracy = (logits.argmax(1) == labels).float().mean()
        return {"loss": loss, "accuracy": accuracy}

    for _epoch in federate(
        model,
        evaluate,
        train_samples=len(train_set),
        val_samples=len(val_set),
        keep=[optimizer, scheduler],
        epochs=args.epochs,
    ):
        train_private(model, optimizer, train_set, nn.functional.cross_entropy, batch_size=64)
        scheduler.step()


if __name__ == "__main__":
    main()
