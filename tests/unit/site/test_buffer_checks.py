"""Check digits accept what machines round differently, reject other values, and don't identify a small buffer."""

from collections import Counter

import numpy as np
import pytest

from appliance.site.buffer_checks import DifferingBufferError, describe_buffer, require_same_buffers


def passes(starting, own, name="b", dtypes=("float32", "float32")):
    check = describe_buffer(name, np.asarray(starting, np.float32), dtypes[0])
    try:
        require_same_buffers({name: check}, {name: np.asarray(own, np.float32)}, {name: dtypes[1]})
    except DifferingBufferError:
        return False
    return True


def nudge(values, rng):
    """Move each float32 by up to two units in the last place."""
    return values + rng.integers(-2, 3, values.shape).astype(np.float32) * np.spacing(values)


def to_bfloat16(values):
    return ((values.view(np.uint32) + 0x8000) & 0xFFFF0000).view(np.float32)


@pytest.mark.parametrize("shape", [(), (2,), (13,), (300,)])
def test_values_that_differ_in_their_last_bits_pass(shape):
    rng = np.random.default_rng(0)
    for number in range(100):
        values = np.asarray(rng.normal(size=shape) * 10.0 ** rng.integers(-6, 7, shape), np.float32)
        assert passes(values, nudge(values, rng), name=f"b{number}")


@pytest.mark.slow
def test_position_table_passes_with_other_rounding_of_its_frequencies_and_in_bfloat16():
    rng = np.random.default_rng(0)
    positions = np.arange(5000, dtype=np.float32)[:, None]
    frequencies = (10_000.0 ** -np.linspace(0, 1, 16)).astype(np.float32)
    table = np.sin(positions * frequencies)

    for number in range(30):
        assert passes(table, np.sin(positions * nudge(frequencies, rng)), name=f"b{number}")
        assert passes(table, to_bfloat16(table), name=f"b{number}", dtypes=("float32", "bfloat16"))
        assert passes(to_bfloat16(table), table, name=f"b{number}", dtypes=("bfloat16", "float32"))


@pytest.mark.parametrize(("size", "most_passes"), [(1, 40), (13, 40), (50, 2)])
def test_means_that_differ_by_a_percent_rarely_pass(size, most_passes):
    rng = np.random.default_rng(0)
    means = rng.uniform(1, 200, size)
    assert sum(passes(means, means * rng.normal(1, 0.01, size)) for _ in range(300)) <= most_passes


def test_zeros_and_ones_are_compared_without_digits():
    assert passes([1, 1], [1, 1 - 2**-24])
    assert not passes([1, 1], [1, 1.01])
    assert not passes([0, 0], [0, 0.001])


@pytest.mark.parametrize("shape", [(), (64,)])
def test_trying_all_counts_leaves_about_a_sixteenth_of_them(shape):
    checks = Counter(describe_buffer("b", np.full(shape, count, np.float32), "int64") for count in range(2, 322))
    assert len(checks) == 16
    assert min(checks.values()) >= 8
