"""Trains on canaries: each sample's gradient is far above the clipping bound, and has a coordinate of its own.

Usage: python canaries.py MEMBERS [--branch] [--out FILE]

MEMBERS is a JSON list that says for each canary whether it is in the training set.
"""

import argparse
import json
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


class Canaries(torch.utils.data.Dataset):
    def __init__(self, is_member):
        self._indices = torch.tensor(is_member).nonzero().flatten()
        self._coordinates = len(is_member)

    def __len__(self):
        return len(self._indices)

    def __getitem__(self, index):
        return nn.functional.one_hot(self._indices[index], self._coordinates).float(), 0


def compute_loss(outputs, _):
    return -100 * outputs.sum()


def main():
    parser = argparse.ArgumentParser()
    parser.add_argument("members", type=Path)
    parser.add_argument("--branch", action="store_true")
    parser.add_argument("--out", type=Path)
    arguments = parser.parse_args()

    is_member = json.loads(arguments.members.read_text())
    train_set = Canaries(is_member)

    torch.manual_seed(0)
    model = Coordinates(len(is_member), arguments.branch)
    optimizer = torch.optim.SGD(model.parameters(), lr=1.0)

    def evaluate():
        return {"loss": 0.0}

    for _ in federate(model, evaluate, train_samples=len(train_set), val_samples=50, keep=[optimizer], epochs=2):
        train_private(model, optimizer, train_set, compute_loss, batch_size=len(is_member))

    if arguments.out:
        save_file(model.state_dict(), arguments.out)


if __name__ == "__main__":
    main()
