"""A PyTorch training loop that takes part in a study: plain_pytorch.py SHARD SHARDS."""

import sys

import torch
from sklearn.datasets import load_digits
from torch import nn

from p2pfl_node import Site

shard, shards = map(int, sys.argv[1:])
images, labels = (torch.tensor(values)[shard::shards] for values in load_digits(return_X_y=True))
images = images.float() / 16

torch.manual_seed(0)
model = nn.Sequential(nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 10))


def train() -> None:
    """Run an ordinary training loop on this site's data."""
    optimizer = torch.optim.Adam(model.parameters(), lr=1e-3)
    for _ in range(10):
        for batch in torch.randperm(len(labels)).split(32):
            optimizer.zero_grad()
            nn.functional.cross_entropy(model(images[batch]), labels[batch]).backward()
            optimizer.step()


with Site() as site:
    for work in site.work(first=model.state_dict()):
        model.load_state_dict(work.weights)
        accuracy = (model(images).argmax(1) == labels).float().mean()
        print(f"round {work.study_round}: global model accuracy on local data: {accuracy:.1%}", flush=True)
        train()
        work.submit(model.state_dict(), samples=len(labels))
