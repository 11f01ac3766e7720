"""Which studies a simulation trains without worker processes."""

import os

import pytest

from appliance.protocol.settings import Data, TaskSettings
from appliance.protocol.study import Study
from appliance.simulation.small_trees import MAX_BYTES, is_small_tree_study


@pytest.mark.parametrize(
    ("model", "classes", "name", "size", "sites", "expected"),
    [
        ("trees", "ab", "t.csv", MAX_BYTES // 6, 3, True),
        ("network", "ab", "t.csv", 1000, 3, False),
        ("trees", "ab", "t.csv", MAX_BYTES // 2, 3, False),
        ("trees", "ab", "t.csv", 1000, 40, False),
        ("trees", "ab", "t.parquet", MAX_BYTES // 6, 3, False),
        ("trees", "abcdef", "t.csv", MAX_BYTES // 6, 3, False),
    ],
)
def test_only_trees_with_little_work_need_no_workers(tmp_path, model, classes, name, size, sites, expected):
    options = {"label": "y", "classes": list(classes), "numbers": ["x"], "model": model}
    study = Study("s", task=TaskSettings("tabular", "table", options=options))
    table = tmp_path / name
    table.touch()
    os.truncate(table, size)

    assert is_small_tree_study(study, [Data("table", table)] * sites) == expected
