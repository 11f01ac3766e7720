"""A plug-in with the built-in training loop, and one with its own."""

import torch
from torch import nn

from p2pfl_node import Samples, Task


class Small(Task):
    name = "small"
    classes = 2

    def network(self):
        return nn.Sequential(nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 2))


class CustomFit(Small):
    def fit(self, network, settings, _tell):
        optimizer = torch.optim.SGD(network.parameters(), 30 * settings.learning_rate)
        for _ in range(settings.epochs):
            for batch in torch.arange(len(self.training)).split(settings.batch_size):
                network.zero_grad()
                self.loss(network(self.training.features[batch]), self.training.targets[batch]).backward()
                optimizer.step()


def _read(data, options):
    site = int(data.path.stem)
    features = torch.randn(200 + 40 * site, 64, generator=torch.Generator().manual_seed(site))
    labels = (features[:, options.get("column", 0)] > 0).long()
    return Samples(features[60:], labels[60:]), Samples(features[:60], labels[:60])


def make(data, options, _cache):
    return Small(*_read(data, options))


def make_custom_fit(data, options, _cache):
    return CustomFit(*_read(data, options))
