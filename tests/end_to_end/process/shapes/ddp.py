"""One rank of ``DistributedDataParallel``, which resumes from the snapshot of rank 0."""

import os
import sys

import torch
import torch.distributed as dist
from parts import BATCH_SIZE, compute_loss, create_network, read_rows
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler

from p2pfl_node import federate

rank = int(os.environ["RANK"])
ranks = int(os.environ["WORLD_SIZE"])
dist.init_process_group("gloo", init_method=os.environ["INIT_METHOD"], rank=rank, world_size=ranks)

site = int(sys.argv[1])
torch.manual_seed(site)
train_set, val_set = read_rows(site)
sampler = DistributedSampler(train_set)
loader = DataLoader(train_set, BATCH_SIZE // ranks, sampler=sampler)

network = create_network(dropout=0)
epochs_run = 0
if os.path.exists("snapshot.pt"):
    snapshot = torch.load("snapshot.pt")
    network.load_state_dict(snapshot["model"])
    epochs_run = snapshot["epochs_run"]

model = DistributedDataParallel(network)
optimizer = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9)


@torch.no_grad()
def evaluate():
    loss = compute_loss(network, val_set[rank::ranks])
    dist.all_reduce(loss)
    return {"loss": loss / ranks}


for epoch in federate(
    model,
    evaluate,
    train_samples=len(train_set),
    val_samples=len(val_set),
    keep=[optimizer],
    epochs=range(epochs_run, 4),
):
    sampler.set_epoch(epoch)
    for batch in loader:
        optimizer.zero_grad()
        compute_loss(model, batch).backward()
        optimizer.step()

    if rank == 0:
        torch.save({"model": network.state_dict(), "epochs_run": epoch + 1}, "partial.pt")
        os.replace("partial.pt", "snapshot.pt")

dist.destroy_process_group()
