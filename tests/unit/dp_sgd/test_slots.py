"""No sample influences the slot in which another one is computed."""

import numpy as np
import pytest
import torch
from torch import nn

from appliance.dp_sgd import book_keeping
from appliance.dp_sgd.clipping import SampleClipper
from appliance.dp_sgd.secure_random import SecureRandom
from appliance.dp_sgd.slots import compute_chunks, draw_chunks
from appliance.tensors.module_snapshot import ModuleSnapshot
from tests.unit.dp_sgd.crafted import coupled_random, craft_weights, distance


@pytest.mark.parametrize("failing", [set(), {0}, {1, 2, 7}])
@pytest.mark.parametrize("draws", [[], [3] * 9, [0, 1, 2, 3, 4, 5, 6, 7], [9, 2, 2, 7, 1, 0, 0, 6, 11, 2]])
def test_slot_depends_only_on_the_samples_own_draw_also_in_retries(draws, failing):
    def compute(chunk):
        rows = chunk.fill()
        assert len(rows) == 4
        if failing.intersection(rows):
            raise ValueError
        return [(rows[slot], slot) for slot in chunk.occupants]

    rng = SecureRandom(lambda _: np.array(draws, np.uint64).tobytes())
    failed = []
    results = compute_chunks(draw_chunks(len(draws), 4, rng), compute, lambda index, _: failed.append(index))
    computed = sorted(pair for result in results for pair in result)
    assert computed == [(index, draw % 4) for index, draw in enumerate(draws) if index not in failing]
    assert sorted(failed) == [index for index in range(len(draws)) if index in failing]


@pytest.mark.parametrize("first_label", [0, 7])
@pytest.mark.parametrize("positions", [1, 3])
@pytest.mark.parametrize("width", [7, 50])
def test_crafted_weights_do_not_raise_the_sensitivity_under_vmap(width, positions, first_label, monkeypatch):
    monkeypatch.setattr(book_keeping, "_agrees", lambda *_: True)  # weights can be crafted to pass the probe too
    monkeypatch.setattr(SampleClipper, "_add_sample", lambda *_: [])
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(10, width), nn.ReLU(), nn.Linear(width, width), nn.ReLU(), nn.Linear(width, 2))
    craft_weights(model)
    labels = torch.randint(2, (256, 1))
    labels[0] = first_label
    samples = list(zip(torch.rand(256, 1, positions, 10), labels, strict=True))

    def loss(inputs, target):
        return nn.functional.cross_entropy(model(inputs).mean(1), target)

    clipper = SampleClipper(model, loss, ModuleSnapshot(model), batch_size=256, rng=coupled_random())
    whole, _ = clipper.clip_and_sum_samples(samples)
    others, losses = clipper.clip_and_sum_samples(samples[1:])
    assert len(losses) == 255
    assert distance(whole, others) <= 1
