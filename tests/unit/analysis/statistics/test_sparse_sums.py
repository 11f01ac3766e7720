"""Sums by key, of which each site has its own."""

from collections import Counter

import numpy as np
import pytest

from appliance.analysis.statistics.sparse_sums import sum_by_key


def add_up(sites):
    generators = [sum_by_key(values, key_length=2, expected_keys=1) for values in sites]
    total = None
    while True:
        tables, results = [], []
        for generator in generators:
            try:
                tables += generator.send(None if total is None else [total.copy()])
            except StopIteration as end:
                results.append(end.value)
        if results:
            return results
        total = sum(tables)


@pytest.mark.parametrize("keys", [0, 1, 30, 2000])
def test_every_site_gets_the_totals_of_all_keys(keys):
    random = np.random.default_rng(keys)
    all_keys = [(position % 3, int(random.integers(2**40))) for position in range(keys)]
    sites = [{key: int(random.integers(-5, 10**7)) for key in all_keys if random.random() < 0.6} for _ in range(4)]

    expected = Counter()
    for values in sites:
        expected.update(values)
    assert add_up([*sites, {}]) == [dict(expected)] * 5
