"""A task with all that a site keeps between rounds: local layers, and an attribute."""

import numpy as np
import torch
from torch import nn

from appliance.trainer.task import Samples, Task


class Stateful(Task):
    name = "stateful"
    classes = 2
    local_layers = (nn.BatchNorm1d,)

    def __init__(self, data, options, cache):
        rows = torch.from_numpy(np.loadtxt(data.path, np.float32, delimiter=",", skiprows=1, usecols=(0, 1)))
        labels = (rows[:, 0] > rows[:, 1]).long()
        super().__init__(Samples(rows[64:], labels[64:]), Samples(rows[:64], labels[:64]))
        self.steps = 0
        self.bad_round = options.get("bad_round")

    def network(self):
        return nn.Sequential(nn.Linear(2, 8), nn.BatchNorm1d(8), nn.Dropout(0.2), nn.Linear(8, 2))

    def schedule(self, round_, share):
        self.steps += 1
        if round_ == self.bad_round:
            return -50
        return 10 / self.steps
