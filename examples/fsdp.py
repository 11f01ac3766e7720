"""A site that shards its model across several hosts with FSDP2. Run this on each host, with its own --node-rank:

torchrun --nnodes 2 --node-rank 0 --master-addr HOST0 --master-port 29500 fsdp.py SHARD SHARDS

Rank 0 runs on the node's machine and talks to it. The other hosts need neither a node nor keys.
"""

import contextlib
import sys
from collections.abc import Iterator
from datetime import timedelta

import torch
import torch.distributed as dist
from sklearn.datasets import load_digits
from torch import nn
from torch.distributed.checkpoint.state_dict import StateDictOptions, get_model_state_dict, set_model_state_dict
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

from p2pfl_node import RoundOverError, Site, Work

EPOCHS, BATCH_SIZE, LEARNING_RATE = 2, 64, 0.1

shard, shards = map(int, sys.argv[1:])
dist.init_process_group("gloo")
rank, workers = dist.get_rank(), dist.get_world_size()
# The next round may be days away, but a collective times out after 30 minutes by default.
control = dist.new_group(backend="gloo", timeout=timedelta(days=365))
images, labels = (torch.tensor(values)[shard::shards] for values in load_digits(return_X_y=True))
images = images.float() / 16

torch.manual_seed(0)
model = nn.Sequential(nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 10))
mesh = init_device_mesh("cpu", (workers,))
for module in (model[0], model[2], model):
    fully_shard(module, mesh=mesh)


def from_rank_0(flag: bool = False) -> bool:
    """Return rank 0's flag on every rank."""
    tensor = torch.tensor(int(flag))
    dist.broadcast(tensor, src=0, group=control)
    return bool(tensor)


def rounds() -> Iterator[tuple[Work | None, dict[str, torch.Tensor]]]:
    """Yield each round's work and base model on rank 0, and at the same time nothing on the other ranks."""
    # Gathering is a collective, so every rank calls it. Only rank 0 receives the tensors.
    initial = gather()
    if rank:
        while True:
            from_rank_0()
            yield None, {}
    with Site() as site:
        for work in site.work():
            try:
                if work.kind == "first":
                    work.submit(work.weights if work.base else initial)
                elif work.kind != "train":
                    work.submit({}, samples=len(labels))
                else:
                    weights = work.weights
                    from_rank_0()
                    yield work, weights
            except RoundOverError:
                continue


def gather() -> dict[str, torch.Tensor]:
    """Return the whole model on rank 0, in CPU memory."""
    return get_model_state_dict(model, options=StateDictOptions(full_state_dict=True, cpu_offload=True))


def train(work: Work | None) -> bool:
    """Train on all ranks; return False if the node ended the round first."""
    optimizer = torch.optim.SGD(model.parameters(), lr=LEARNING_RATE, momentum=0.9)
    for epoch in range(EPOCHS):
        order = torch.randperm(len(labels), generator=torch.Generator().manual_seed(epoch))
        for batch in order[: len(order) // BATCH_SIZE * BATCH_SIZE].view(-1, BATCH_SIZE):
            part = batch[rank::workers]  # FSDP averages the ranks' gradients, so the parts must be equal in size
            optimizer.zero_grad()
            nn.functional.cross_entropy(model(images[part]), labels[part]).backward()
            optimizer.step()
        if from_rank_0(work is not None and work.progress((epoch + 1) / EPOCHS) != ""):
            return False
    return True


for work, base in rounds():
    set_model_state_dict(model, base, options=StateDictOptions(full_state_dict=True, broadcast_from_rank0=True))
    if not train(work):
        continue
    trained = gather()
    held = sum(parameter.to_local().numel() for parameter in model.parameters())
    print(
        f"rank {rank} holds {held} of {sum(parameter.numel() for parameter in model.parameters())} parameters",
        flush=True,
    )
    if work is not None:
        with contextlib.suppress(RoundOverError):
            work.submit(trained, samples=len(labels))
