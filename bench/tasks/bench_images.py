"""The image tasks of the benchmarks, as a plug-in. A site's data is a NumPy archive from ``bench.site_data``."""

import numpy as np
import torch
from torch import nn

from appliance.trainer.image_tasks import Ann
from appliance.trainer.task import Samples, Task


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
