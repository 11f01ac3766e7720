"""The difference of two sketches counts the elements that differ."""

import numpy as np
import pytest

from appliance.trainer.tabular.sketches import CAPACITY, count_differences, hash_pairs, sketch, sketch_histogram

KEY = bytes(32)


@pytest.mark.parametrize("rows", [50, 100_000])
@pytest.mark.parametrize("changed", [0, 1, 9, 10, 19, 20, 45])
def test_changed_weights_are_counted_up_to_the_capacity(rows, changed):
    persons = np.arange(rows, dtype=np.uint64)
    positions = hash_pairs(KEY, persons, persons)
    before = hash_pairs(KEY, persons, np.zeros(rows, np.uint64))
    after = hash_pairs(KEY, persons, (persons < changed).astype(np.uint64))
    assert count_differences([sketch(positions, before)], [sketch(positions, after)]) == min(changed, CAPACITY)


@pytest.mark.parametrize("levels", [1, 2, 1000])
@pytest.mark.parametrize("removed", [0, 1, 10, 20, 40, 400])
def test_histogram_counts_each_removed_copy_of_a_value(levels, removed):
    values = np.random.default_rng(0).integers(levels, size=500).astype(np.uint64)
    sketches = [[sketch_histogram(KEY, part)] for part in (values, values[removed:])]
    assert count_differences(*sketches) == min(removed, CAPACITY)


def test_sketch_depends_on_the_key():
    values = np.arange(3, dtype=np.uint64)
    assert sketch_histogram(KEY, values) != sketch_histogram(b"k" * 32, values)
