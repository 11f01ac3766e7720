"""A site that trains with several processes: torchrun --nproc-per-node 2 torchrun.py SHARD SHARDS.

Rank 0 talks to the node. All workers train together, as in any DistributedDataParallel program.
"""

import sys
from datetime import timedelta

import torch
import torch.distributed as dist
from sklearn.datasets import load_digits
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from p2pfl_node import Site

VALIDATION_ROWS = 100
BATCH_SIZE = 32

shard, shards = map(int, sys.argv[1:])
dist.init_process_group("gloo")
rank = dist.get_rank()
workers = dist.get_world_size()
# The next round may be days away, but a collective times out after 30 minutes by default.
control = dist.new_group(backend="gloo", timeout=timedelta(days=365))

digits = load_digits()
site_images = torch.tensor(digits.data[shard::shards]).float() / 16
site_labels = torch.tensor(digits.target[shard::shards])
validation_images = site_images[-VALIDATION_ROWS:]
validation_labels = site_labels[-VALIDATION_ROWS:]
samples = len(site_labels) - VALIDATION_ROWS
images = site_images[:samples][rank::workers]
labels = site_labels[:samples][rank::workers]

torch.manual_seed(0)
model = nn.Sequential(nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 10))
ddp_model = DistributedDataParallel(model)


@torch.no_grad()
def evaluate() -> dict[str, torch.Tensor]:
    logits = model(validation_images)
    return {
        "loss": nn.functional.cross_entropy(logits, validation_labels),
        "accuracy": (logits.argmax(1) == validation_labels).float().mean(),
    }


def train(epochs: int = 0) -> None:
    """Train on all ranks, with rank 0's weights and number of epochs."""
    shared_epochs = torch.tensor(epochs)
    dist.broadcast(shared_epochs, src=0, group=control)
    for tensor in model.state_dict().values():
        dist.broadcast(tensor, src=0)

    optimizer = torch.optim.Adam(ddp_model.parameters(), lr=1e-2)
    steps = samples // workers // BATCH_SIZE  # the same on every rank, because each step is a collective
    for _ in range(shared_epochs):
        batches = torch.randperm(len(labels)).split(BATCH_SIZE)
        for batch in batches[:steps]:
            optimizer.zero_grad()
            loss = nn.functional.cross_entropy(ddp_model(images[batch]), labels[batch])
            loss.backward()
            optimizer.step()


if rank != 0:
    while True:
        train()

with Site() as site:
    for work in site.work(first=model.state_dict()):
        model.load_state_dict(work.weights)
        metrics = evaluate()  # of the global model, so before training
        train(work.epochs)
        print(f"round {work.study_round}: {workers} workers have trained on {samples} samples", flush=True)
        work.submit(model.state_dict(), samples=samples, metrics=metrics, validation_samples=VALIDATION_ROWS)
