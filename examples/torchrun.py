"""A site that trains with several processes: torchrun --nproc-per-node 2 torchrun.py SHARD SHARDS.

Rank 0 talks to the node. All workers train together, as in any DistributedDataParallel program.
"""

import sys
from collections.abc import Iterator

import torch
import torch.distributed as dist
from sklearn.datasets import load_digits
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from p2pfl_node import Site, Work

shard, shards = map(int, sys.argv[1:])
dist.init_process_group("gloo")
rank, workers = dist.get_rank(), dist.get_world_size()
images, labels = (torch.tensor(values)[shard::shards][rank::workers] for values in load_digits(return_X_y=True))
images = images.float() / 16

torch.manual_seed(0)
model = nn.Sequential(nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 10))
ddp_model = DistributedDataParallel(model)


def rounds() -> Iterator[Work | None]:
    """Yield each round's work on rank 0 and None on the other ranks, synchronized by a barrier."""
    if rank:
        while True:
            dist.barrier()
            yield None
    with Site() as site:
        for work in site.work(first=model.state_dict()):
            model.load_state_dict(work.weights)
            dist.barrier()
            yield work


for work in rounds():
    for tensor in model.state_dict().values():
        dist.broadcast(tensor, src=0)
    optimizer = torch.optim.Adam(ddp_model.parameters(), lr=1e-3)
    for _ in range(10):
        for batch in torch.randperm(len(labels) // 32 * 32).view(-1, 32):
            optimizer.zero_grad()
            nn.functional.cross_entropy(ddp_model(images[batch]), labels[batch]).backward()
            optimizer.step()
    samples = torch.tensor(len(labels))
    dist.all_reduce(samples)
    if work is not None:
        print(f"round {work.study_round}: {workers} workers have trained on {samples} samples", flush=True)
        work.submit(model.state_dict(), samples=int(samples))
