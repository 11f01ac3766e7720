"""The noise is normal, independent, and different in each process."""

import os

import numpy as np
import pytest
import torch
from scipy import stats

from appliance.dp_sgd.noise import noisy_means
from appliance.dp_sgd.secure_random import SecureRandom


def test_normal_equals_the_formula_of_box_and_muller():
    random = SecureRandom(np.random.default_rng(0).bytes)
    same = SecureRandom(np.random.default_rng(0).bytes)
    radius = np.sqrt(-2 * np.log(same._uniform(5000)))
    angle = 2 * np.pi * same._uniform(5000)
    expected = np.concatenate([radius * np.cos(angle), radius * np.sin(angle)])
    np.testing.assert_allclose(random.normal(10_000), expected, rtol=0, atol=1e-13)


def test_each_value_of_a_large_sum_gets_its_own_noise():
    total = torch.arange(50_001.0).view(3, -1).T / 1000
    (mean,) = noisy_means([total], [total.double()], 2.0, 4.0, SecureRandom(np.random.default_rng(0).bytes))
    noise = (4 * mean - total).flatten().numpy()
    assert stats.kstest(noise / 2, "norm").pvalue > 0.001
    assert len(np.unique(noise)) > 0.95 * len(noise)


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_forked_process_draws_other_numbers():
    random = SecureRandom()
    random.normal(2)
    read_end, write_end = os.pipe()
    with open(read_end, "rb") as reader, open(write_end, "wb", buffering=0) as writer:
        pid = os.fork()
        if not pid:
            try:
                writer.write(random.normal(2).tobytes())
            finally:
                os._exit(0)
        os.waitpid(pid, 0)
        writer.close()
        drawn = reader.read()
    assert len(drawn) == 16
    assert drawn != random.normal(2).tobytes()
