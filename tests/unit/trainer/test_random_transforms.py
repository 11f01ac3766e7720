"""Transforms with their own generator, as MONAI's have, draw new numbers for each batch."""

import numpy as np
import pytest
import torch

from appliance.trainer.datasets.sample_datasets import Stored


class RandomCrop:
    generator = np.random.RandomState(0)

    def set_random_state(self, seed):
        self.generator = np.random.RandomState(seed)

    def __call__(self):
        return torch.tensor([self.generator.rand()])


class Scans(torch.utils.data.Dataset):
    def __init__(self):
        self.transform = RandomCrop()

    def __len__(self):
        return 1

    def __getitem__(self, index):
        return self.transform(), 0


@pytest.mark.slow
@pytest.mark.parametrize("workers", [0, 2])
def test_crops_follow_the_seed(workers):
    stored = Stored(torch.utils.data.Subset(Scans(), [0]), workers)

    def crops(seed):
        return [crop.item() for crop, _ in stored.batches([torch.tensor([0])] * 2, seed)]

    first = crops(0)
    assert len({*first, *crops(2)}) == 4
    assert crops(0) == first
