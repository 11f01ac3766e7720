"""The rules for a study with trees."""

import msgspec
import pytest

from appliance.protocol.study import Study
from appliance.protocol.study_validation import find_study_error
from appliance.protocol.versioning import required_features

TASK = {"name": "tabular", "options": {"model": "trees"}}


def study(**changes):
    return msgspec.convert(
        {"name": "s", "task": TASK, "rounds": {"last": 9}, "privacy": {"exchange": "sum"}} | changes, Study
    )


@pytest.mark.parametrize(
    ("changes", "key"),
    [
        ({}, ""),
        ({"privacy": {"trusted_sites": True}}, ""),
        ({"privacy": {}}, "privacy.exchange"),
        ({"privacy": {"exchange": "sum", "epsilon": 4}}, "privacy.epsilon"),
        ({"privacy": {"trusted_sites": True}, "delivery": {"compression": "int8"}}, "delivery.compression"),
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


def test_monotone_constraints_need_protocol_4_but_a_plugins_option_of_that_name_does_not():
    task = TASK | {"options": {"model": "trees", "trees": {"monotone": {"a": "increasing"}}}}
    assert required_features(study(task=task))["task.options.trees.monotone"] == 4
    assert not required_features(study(task=task | {"name": "mine:create"}))


@pytest.mark.parametrize(("numbers", "directions"), [(["b", "a"], {1: -1}), ([["a"], None], {}), (7, {})])
def test_directions_are_found_in_any_options(numbers, directions):
    options = {"model": "trees", "numbers": numbers, "trees": {"monotone": {"a": "decreasing"}}}
    assert study(task=TASK | {"options": options}).monotone_directions == directions


def test_trees_need_protocol_3_but_a_plugins_option_of_that_name_does_not():
    assert [*required_features(study()).values()] == [3]
    assert not required_features(study(task=TASK | {"name": "mine:create"}))
