"""A PyTorch training loop that takes part in a study: plain_pytorch.py SHARD SHARDS."""

import sys

import torch
from sklearn.datasets import load_digits
from torch import nn

from p2pfl_node import Site

VALIDATION_ROWS = 100

shard, shards = map(int, sys.argv[1:])
digits = load_digits()
site_images = torch.tensor(digits.data[shard::shards]).float() / 16
site_labels = torch.tensor(digits.target[shard::shards])
images = site_images[:-VALIDATION_ROWS]
labels = site_labels[:-VALIDATION_ROWS]
validation_images = site_images[-VALIDATION_ROWS:]
validation_labels = site_labels[-VALIDATION_ROWS:]

torch.manual_seed(0)
model = nn.Sequential(nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 10))


@torch.no_grad()
def evaluate() -> dict[str, torch.Tensor]:
    logits = model(validation_images)
    return {
        "loss": nn.functional.cross_entropy(logits, validation_labels),
        "accuracy": (logits.argmax(1) == validation_labels).float().mean(),
    }


def train(epochs: int) -> None:
    optimizer = torch.optim.Adam(model.parameters(), lr=1e-2)
    for _ in range(epochs):
        for batch in torch.randperm(len(labels)).split(32):
            optimizer.zero_grad()
            loss = nn.functional.cross_entropy(model(images[batch]), labels[batch])
            loss.backward()
            optimizer.step()


with Site() as site:
    for work in site.work(first=model.state_dict()):
        model.load_state_dict(work.weights)
        metrics = evaluate()  # of the global model, so before training
        print(f"round {work.study_round}: global model accuracy on local data: {metrics['accuracy']:.1%}", flush=True)
        train(work.epochs)
        work.submit(model.state_dict(), samples=len(labels), metrics=metrics, validation_samples=VALIDATION_ROWS)
