"""The rules for a study with trees."""

import msgspec
import pytest

from appliance.protocol.study import Study
from appliance.protocol.study_validation import find_study_error

TASK = {"name": "tabular", "options": {"model": "trees"}}


def study(**changes):
    return msgspec.convert(
        {"name": "s", "task": TASK, "rounds": {"last": 9}, "privacy": {"exchange": "sum"}} | changes, Study
    )


@pytest.mark.parametrize(
    ("changes", "key"),
    [
        ({}, ""),
        ({"privacy": {"exchange": "sealed", "trusted_sites": True}}, ""),
        ({"privacy": {"exchange": "sealed"}}, "privacy.exchange"),
        ({"privacy": {"exchange": "sum", "epsilon": 4}}, "privacy.epsilon"),
        (
            {"privacy": {"exchange": "sealed", "trusted_sites": True}, "delivery": {"compression": "int8"}},
            "delivery.compression",
        ),
        ({"rounds": {}}, "rounds.last"),
        ({"rounds": {"last": 3}}, "rounds.last"),
        ({"aggregation": {"strategy": "fedadam"}}, "aggregation.strategy"),
        ({"training": {"learning_rate": 0.1}}, "training"),
        ({"task": TASK | {"options": {"model": "trees", "trees": {"max_depth": 7}}}}, "task.options.trees"),
        ({"task": TASK | {"options": {"model": "trees", "trees": {"monotone": {"a": 1}}}}}, "task.options.trees"),
        ({"task": TASK | {"options": {"model": "trees", "trees": {"monotone": {}}}}}, "task.options.trees"),
    ],
)
def test_settings_that_trees_cannot_honour_are_rejected(changes, key):
    assert find_study_error(study(**changes)).partition(":")[0] == key


@pytest.mark.parametrize(("numbers", "directions"), [(["b", "a"], {1: -1}), ([["a"], None], {}), (7, {})])
def test_directions_are_found_in_any_options(numbers, directions):
    options = {"model": "trees", "numbers": numbers, "trees": {"monotone": {"a": "decreasing"}}}
    assert study(task=TASK | {"options": options}).monotone_directions == directions
