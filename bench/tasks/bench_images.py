"""The image tasks of the benchmarks, as a plug-in. A site's data is a NumPy archive from ``bench.site_data``."""

import numpy as np
import torch
from safetensors.torch import load_file
from torch import nn
from torch.nn import functional

from appliance.trainer.image_tasks import Ann
from appliance.trainer.task import Samples, Task

IMAGENET_MEAN = torch.tensor([0.485, 0.456, 0.406]).view(1, 3, 1, 1)
IMAGENET_STD = torch.tensor([0.229, 0.224, 0.225]).view(1, 3, 1, 1)


class Images(Task):
    """The paper's network."""

    name, classes = "images", 10

    def __init__(self, data, options, _cache):
        with np.load(data.path) as arrays:
            images, labels, held_out = (torch.from_numpy(arrays[name]) for name in ("images", "labels", "held_out"))
        training, validation = (Samples(images[rows], labels[rows]) for rows in (~held_out, held_out))
        super().__init__(training, validation, shard=data.shard)
        self.options = options

    def network(self):
        return Ann()

    def inputs(self, features):
        return features / 255


class Mlp(Images):
    """One hidden layer of 32 units."""

    def network(self):
        return nn.Sequential(nn.Flatten(), nn.Linear(784, 32), nn.ReLU(), nn.Linear(32, 10))


class BatchNormCnn(Images):
    """Two convolutions with BatchNorm, on raw pixels from 0 to 255."""

    def network(self):
        first = nn.Conv2d(1, 8, 5, stride=2), nn.BatchNorm2d(8), nn.ReLU()
        second = nn.Conv2d(8, 16, 3, stride=2), nn.BatchNorm2d(16), nn.ReLU()
        return nn.Sequential(*first, *second, nn.Flatten(), nn.Linear(400, 10))

    def inputs(self, features):
        return features[:, None].float()


class FixedOrder(Images):
    """Trains without shuffling. The built-in loop shuffles by the round's number, which depends on the exchange."""

    def fit(self, network, settings, tell):
        optimizer = torch.optim.Adam(
            [each for each in network.parameters() if each.requires_grad], settings.learning_rate
        )
        for features, targets in self.training.batches(torch.arange(len(self.training)).split(settings.batch_size)):
            optimizer.zero_grad()
            self.loss(network(self.inputs(features)), targets).backward()
            optimizer.step()
        tell(1.0)


class FixedOrderCnn(FixedOrder, BatchNormCnn):
    """``BatchNormCnn`` without shuffling, and without biases before BatchNorm."""

    def network(self):
        network = super().network()
        # Their gradient is only rounding noise, which Adam would scale up to full steps.
        network[0].bias = network[3].bias = None
        return network


class ResNet(FixedOrder):
    """A frozen ResNet-18 with a new head. The option ``weights`` names its pretrained weights."""

    def network(self):
        from torchvision.models import resnet18  # noqa: PLC0415 - slow to import

        network = resnet18()
        network.load_state_dict(load_file(self.options["weights"]))
        network.requires_grad_(False)
        network.fc = nn.Linear(512, 10)
        return network

    def inputs(self, features):
        return (functional.pad(features[:, None] / 255, (2, 2, 2, 2)) - IMAGENET_MEAN) / IMAGENET_STD


class FineTunedResNet(ResNet):
    """All layers of the ResNet-18 are trained, by the built-in loop."""

    fit = Images.fit

    def network(self):
        network = super().network().requires_grad_(True)
        for layer in network.modules():
            if isinstance(layer, nn.BatchNorm2d):
                layer.momentum = 0.5  # a small site takes only a few steps, so ImageNet's statistics would remain
        return network
