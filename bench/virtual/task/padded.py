"""A task that trains in a millisecond, with a model of any size. The option ``values`` sets that size."""

import torch

from appliance.trainer.task import Samples, Task


class Padded(Task):
    """A linear model with an unused buffer."""

    name = "padded"
    values = 0

    def network(self):
        network = torch.nn.Linear(4, 2)
        network.register_buffer("padding", torch.zeros(self.values))
        return network


def make(data, options, _cache):
    """Build a site's task."""
    features = torch.randn(200, 4, generator=torch.Generator().manual_seed(data.shard))
    targets = (features.sum(1) > 0).long()
    task = Padded(Samples(features[100:], targets[100:]), Samples(features[:100], targets[:100]), shard=data.shard)
    task.values = options["values"]
    task.classes = 2
    return task
