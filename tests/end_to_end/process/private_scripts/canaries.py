"""Trains on canaries: each row's gradient is far above the clipping bound, in a coordinate of its own person.

Usage: python canaries.py CANARIES [--branch] [--out FILE]
"""

import argparse
from pathlib import Path

import torch
from safetensors.torch import save_file
from torch import nn

from p2pfl_node import federate, train_private


class Coordinates(nn.Module):
    def __init__(self, count, has_branch):
        super().__init__()
        self.scores = nn.Parameter(torch.zeros(count))
        self.has_branch = has_branch

    def forward(self, inputs):
        if self.has_branch and inputs.sum().isnan():  # vmap can't run this, so each sample runs alone
            raise ValueError
        return inputs @ self.scores


def compute_loss(outputs, _):
    return -100 * outputs.sum()


def main():
    parser = argparse.ArgumentParser()
    parser.add_argument("canaries", type=int)
    parser.add_argument("--branch", action="store_true")
    parser.add_argument("--out", type=Path)
    arguments = parser.parse_args()

    def make_samples(records):
        for person in torch.tensor(records["person"]).long():
            yield nn.functional.one_hot(person, arguments.canaries).float(), 0

    torch.manual_seed(0)
    model = Coordinates(arguments.canaries, arguments.branch)
    optimizer = torch.optim.SGD(model.parameters(), lr=1.0)

    def evaluate(_):
        return {"loss": 0.0}

    for _ in federate(model, evaluate, keep=[optimizer], epochs=2):
        train_private(model, optimizer, make_samples, compute_loss, batch_size=arguments.canaries)

    if arguments.out:
        save_file(model.state_dict(), arguments.out)


if __name__ == "__main__":
    main()
