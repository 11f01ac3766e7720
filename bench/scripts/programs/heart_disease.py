"""Trains the logistic regression of FLamby's Fed-Heart-Disease on ``$P2PFL_DATA/samples.pt``.

Each output of the layer is an independent model, with its own initial weights and order of rows. FedAvg and FedYogi
treat each weight separately, so one simulation gives the results of five seeds.
"""

import argparse
import itertools
import os
from pathlib import Path

import torch
from torch import nn
from torch.nn.functional import binary_cross_entropy_with_logits

from p2pfl_node import federate

SEEDS = 5
BATCH_SIZE = 4
ROUNDS = 15
STEPS_PER_ROUND = 100


def shuffled_batches(rows):
    """Yield the indices of each batch without end, with one column for each seed."""
    for epoch in itertools.count():
        generator = torch.Generator().manual_seed(1000 * epoch + rows)
        orders = [torch.randperm(rows, generator=generator) for _ in range(SEEDS)]
        yield from torch.stack(orders, dim=1).split(BATCH_SIZE)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--lr", type=float, default=0.001)
    arguments = parser.parse_args()

    samples = torch.load(Path(os.environ["P2PFL_DATA"], "samples.pt"), weights_only=True)
    features, labels = samples["train"]
    test_features, test_labels = samples["validation"]

    torch.manual_seed(0)
    model = nn.Linear(features.shape[1], SEEDS)
    optimizer = torch.optim.SGD(model.parameters(), lr=arguments.lr)
    steps = ROUNDS * STEPS_PER_ROUND
    batches = list(itertools.islice(shuffled_batches(len(features)), steps))

    @torch.no_grad()
    def evaluate():
        logits = model(test_features)
        targets = test_labels[:, None].expand_as(logits)
        accuracies = ((logits > 0) == targets).float().mean(0)
        metrics = {f"accuracy {seed}": accuracy for seed, accuracy in enumerate(accuracies.tolist())}
        return {"loss": binary_cross_entropy_with_logits(logits, targets).item(), **metrics}

    sizes = {"train_samples": len(features), "val_samples": len(test_features)}
    for step in federate(model, evaluate, **sizes, keep=[optimizer], steps=steps):
        batch = batches[step]
        logits = (features[batch] * model.weight).sum(2) + model.bias
        losses = binary_cross_entropy_with_logits(logits, labels[batch], reduction="none")
        optimizer.zero_grad()
        losses.mean(0).sum().backward()
        optimizer.step()


if __name__ == "__main__":
    main()
