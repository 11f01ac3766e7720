"""Which monotone constraints a study may state."""

import msgspec
import pytest

from appliance.common.errors import OperatorError
from appliance.task_types.tabular_options import parse_options

OPTIONS = {"label": "y", "model": "trees", "numbers": ["debt", "age"], "categories": {"job": 8}}
SQUARE = {"derived": {"curve": {"of": "debt", "transform": "square"}}}
NET = {"derived": {"net": {"of": "income", "minus": "debt"}}}
BANDS = {"derived": {"band": {"of": "debt", "cuts": [5], "names": ["a", "b"]}}, "categories": {"band": ["a", "b"]}}


def parse(column, **changes):
    return parse_options(OPTIONS | changes | {"trees": {"monotone": {column: "increasing"}}})


@pytest.mark.parametrize(
    ("column", "changes"),
    [
        ("debt", {}),
        ("debt", {"classes": ["no", "yes"]}),
        ("debt", {"categories": {"debt": 8}}),
        ("curve", SQUARE | {"numbers": ["curve", "age"]}),
        ("net", NET | {"numbers": ["net", "debt"]}),
    ],
)
def test_constraint_on_feature_that_can_change_alone_is_accepted(column, changes):
    assert parse(column, **changes).monotone == {column: "increasing"}


@pytest.mark.parametrize(
    ("column", "changes", "key"),
    [
        ("debt", {"classes": ["a", "b", "c"]}, "trees.monotone"),
        ("job", {}, "trees.monotone.job"),
        ("y", {}, "trees.monotone.y"),
        ("Debt", {}, "trees.monotone.Debt"),
        ("debt", SQUARE | {"numbers": ["curve", "debt"]}, "trees.monotone.debt"),
        ("curve", SQUARE | {"numbers": ["curve", "debt"]}, "trees.monotone.curve"),
        ("debt", NET | {"numbers": ["net", "debt"]}, "trees.monotone.debt"),
        ("debt", BANDS, "trees.monotone.debt"),
    ],
)
def test_constraint_that_trees_cannot_guarantee_is_rejected(column, changes, key):
    with pytest.raises(OperatorError, match=f"^task.options.{key}: "):
        parse(column, **changes)


def test_options_without_constraints_keep_the_encoding_of_their_fingerprint():
    options = parse_options(OPTIONS | {"trees": {"l2": 2}})
    assert msgspec.json.encode(options.trees) == b'{"learning_rate":0.1,"max_depth":6,"l2":2.0}'
