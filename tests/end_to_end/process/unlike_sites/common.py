"""A classifier that already suits the first two of three classes, and a site's rows."""

import numpy as np
import torch

LEARNING_RATE = 0.3


def pretrained():
    model = torch.nn.Linear(3, 3, bias=False)
    model.weight.data = torch.diag(torch.tensor([2.5, 2.5, -1.0]))
    return model


def read(directory, name):
    rows = np.load(f"{directory}/{name}.npz")
    return torch.from_numpy(rows["x"]), torch.from_numpy(rows["y"])
