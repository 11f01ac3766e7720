"""Trains a small convolutional network on the digits in ``$P2PFL_DATA/samples.pt``."""

import argparse
import json
import os
from pathlib import Path

import torch
from torch import nn
from torch.nn.functional import cross_entropy

from p2pfl_node import federate

BATCH_SIZE = 32


def build_model(norm):
    layers = []
    for inputs, outputs, stride in ((1, 8, 1), (8, 16, 2), (16, 32, 2)):
        layers.append(nn.Conv2d(inputs, outputs, 3, stride, padding=1, bias=False))
        layers.append(nn.GroupNorm(2, outputs) if norm == "group" else nn.BatchNorm2d(outputs))
        layers.append(nn.ReLU())
    return nn.Sequential(*layers, nn.Flatten(), nn.Linear(32 * 4 * 4, 10))


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--epochs", type=int, default=10)
    parser.add_argument("--personal-epochs", type=int, default=0)
    parser.add_argument("--norm", choices=("batch", "group", "local"), default="batch")
    arguments = parser.parse_args()

    samples = torch.load(Path(os.environ["P2PFL_DATA"], "samples.pt"), weights_only=True)
    images, labels = samples["train"]
    val_images, val_labels = samples["validation"]

    torch.manual_seed(arguments.seed)
    model = build_model(arguments.norm)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9, weight_decay=5e-4, fused=True)
    steps = len(images) // BATCH_SIZE
    scheduler = torch.optim.lr_scheduler.OneCycleLR(
        optimizer, max_lr=0.05, total_steps=arguments.epochs * steps, pct_start=0.1, cycle_momentum=False
    )

    @torch.no_grad()
    def evaluate():
        model.eval()
        logits = torch.cat([model(batch) for batch in val_images.split(128)])
        is_correct = logits.argmax(1) == val_labels
        return {"loss": cross_entropy(logits, val_labels).item(), "accuracy": is_correct.float().mean().item()}

    loop = federate(
        model,
        evaluate,
        train_samples=len(images),
        val_samples=len(val_images),
        keep=[optimizer, scheduler],
        local=[nn.BatchNorm2d] if arguments.norm == "local" else [],
        epochs=arguments.epochs,
        personal_epochs=arguments.personal_epochs,
    )
    for _ in loop:
        model.train()
        for batch in torch.randperm(len(images)).split(BATCH_SIZE)[:steps]:
            optimizer.zero_grad()
            cross_entropy(model(images[batch]), labels[batch]).backward()
            optimizer.step()
            scheduler.step()

    print(json.dumps(evaluate()))


if __name__ == "__main__":
    main()
