"""A site that shards its model across several hosts with FSDP2. Run this on each host, with its own --node-rank:

torchrun --nnodes 2 --node-rank 0 --master-addr HOST0 --master-port 29500 fsdp.py SHARD SHARDS

Rank 0 runs on the node's machine and talks to it. The other hosts need neither a node nor keys.
"""

import sys
from datetime import timedelta

import torch
import torch.distributed as dist
from sklearn.datasets import load_digits
from torch import nn
from torch.distributed.checkpoint.state_dict import StateDictOptions, get_model_state_dict, set_model_state_dict
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

from p2pfl_node import Site, Work

VALIDATION_ROWS = 100
BATCH_SIZE = 64
LEARNING_RATE = 0.1

shard, shards = map(int, sys.argv[1:])
dist.init_process_group("gloo")
rank = dist.get_rank()
workers = dist.get_world_size()
# The next round may be days away, but a collective times out after 30 minutes by default.
control = dist.new_group(backend="gloo", timeout=timedelta(days=365))

digits = load_digits()
site_images = torch.tensor(digits.data[shard::shards]).float() / 16
site_labels = torch.tensor(digits.target[shard::shards])
images = site_images[:-VALIDATION_ROWS]
labels = site_labels[:-VALIDATION_ROWS]
validation_images = site_images[-VALIDATION_ROWS:]
validation_labels = site_labels[-VALIDATION_ROWS:]

torch.manual_seed(0)
model = nn.Sequential(nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 10))
mesh = init_device_mesh("cpu", (workers,))
for module in (model[0], model[2], model):
    fully_shard(module, mesh=mesh)


def from_rank_0(value: int) -> int:
    """Return rank 0's value on every rank."""
    tensor = torch.tensor(int(value))
    dist.broadcast(tensor, src=0, group=control)
    return int(tensor)


def gather() -> dict[str, torch.Tensor]:
    """Return the whole model on rank 0, in CPU memory. This is a collective, so every rank calls it."""
    return get_model_state_dict(model, options=StateDictOptions(full_state_dict=True, cpu_offload=True))


@torch.no_grad()
def evaluate() -> dict[str, torch.Tensor]:
    logits = model(validation_images)
    model.reshard()  # the outermost module stays gathered until a backward pass
    return {
        "loss": nn.functional.cross_entropy(logits, validation_labels),
        "accuracy": (logits.argmax(1) == validation_labels).float().mean(),
    }


def train(work: Work | None, epochs: int) -> None:
    """Train on all ranks, until the last epoch or until the node ends the work."""
    optimizer = torch.optim.SGD(model.parameters(), lr=LEARNING_RATE, momentum=0.9)
    steps = len(labels) // BATCH_SIZE  # whole batches only
    for epoch in range(epochs):
        generator = torch.Generator().manual_seed(epoch)
        batches = torch.randperm(len(labels), generator=generator).split(BATCH_SIZE)
        for batch in batches[:steps]:
            part = batch[rank::workers]  # FSDP averages the ranks' gradients, so the parts must be equal in size
            optimizer.zero_grad()
            loss = nn.functional.cross_entropy(model(images[part]), labels[part])
            loss.backward()
            optimizer.step()

        ending = ""
        if work is not None:
            ending = work.progress((epoch + 1) / epochs)
        must_stop = from_rank_0(ending != "")
        if must_stop:
            return


def run_round(work: Work | None) -> None:
    """Evaluate and train on all ranks. Only rank 0 has the work."""
    requested_epochs = 2 * work.epochs if work else 0
    epochs = from_rank_0(requested_epochs)
    weights = work.weights if work else {}
    options = StateDictOptions(full_state_dict=True, broadcast_from_rank0=True)
    set_model_state_dict(model, weights, options=options)

    metrics = evaluate()  # of the global model, so before training
    train(work, epochs)
    trained = gather()

    held = sum(parameter.to_local().numel() for parameter in model.parameters())
    total = sum(parameter.numel() for parameter in model.parameters())
    print(f"rank {rank} holds {held} of {total} parameters", flush=True)
    if work:
        work.submit(trained, samples=len(labels), metrics=metrics, validation_samples=VALIDATION_ROWS)


initial = gather()
if rank != 0:
    while True:
        run_round(work=None)

with Site() as site:
    for work in site.work(initial=initial):
        run_round(work)
