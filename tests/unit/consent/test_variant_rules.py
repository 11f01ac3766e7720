"""Only the allow-listed keys of a study may differ in a variant, and only within their bounds."""

import copy

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from appliance.common.errors import OperatorError
from appliance.consent.variant_rules import compare_settings, find_budget_error, find_original_error
from appliance.protocol.settings import Data
from appliance.protocol.study import Study
from appliance.protocol.tree_settings import TreeSettings
from appliance.task_types.image_options import ImageOptions
from appliance.task_types.registry import task_type
from appliance.task_types.study_keys import STUDY_KEYS
from appliance.task_types.tabular_options import Options, Split

DIGEST = "sha256:" + "a" * 64
REMOVED = object()
COMMON = {"name": "a", "rounds": {"last": 20, "patience": 5}, "privacy": {"exchange": "sum", "sites": ["a", "b", "c"]}}
COLUMNS = {"numbers": ["age", "dose"], "categories": {"sex": ["f", "m"]}, "label": "y"}
SPLIT = {"group": "id", "fallback": True, "columns": ["age"]}


def tabular(**options):
    return {**COMMON, "task": {"name": "tabular", "options": {**COLUMNS, "split": SPLIT, **options}}}


NETWORK = tabular(classes=["0", "1"])
REGRESSION = tabular(split={"time": "day"})
TREES = tabular(classes=["0", "1"], model="trees", trees={"max_depth": 4})
IMAGES = {
    **COMMON,
    "initial": "study:base",
    "task": {"name": "image-classification", "options": {"classes": ["0", "1"]}, "files": {"x": DIGEST}},
}
ORIGINALS = [NETWORK, REGRESSION, TREES, IMAGES, COMMON]

KEYS = {
    *STUDY_KEYS,
    *(f"task.options.{name}" for name in (*Options.__struct_fields__, *ImageOptions.__struct_fields__)),
    *(f"task.options.split.{name}" for name in Split.__struct_fields__),
    *(f"task.options.trees.{name}" for name in TreeSettings.__struct_fields__),
} - {"task.options.trees"}

# None of these is a default, or the value of an original.
VALUES = [
    *(3, 9, 128, 0.005, 0.15, 7.5, "x", DIGEST, [3], [3, 9], ["age"] * 2, ["dose"], ["p", "q"], ["flip"]),
    *("analysis", "lower", "unseen", "fedadam", "broadcast", "float16", "sealed", "shared", "together", "cnn"),
    *({"y": DIGEST}, {"age": {"from": 65}}, {"age": "increasing"}, {"group": "ward"}, {"sex": ["f"]}),
]
SPECIAL_VALUES = {
    "amends": [{"revision": 2, "first": DIGEST, "previous": DIGEST}],
    "task.options.batch_norm": ["adaptive"],
    "task.options.last_layer": ["computed"],
    "task.options.model": [REMOVED],
    "task.options.reader": [2],
    "task.options.single_events": [False],
    "task.options.initialization": ["he"],
    "training.schedule": ["cosine"],
    "privacy.mechanism": ["dp-sgd"],
    "task.options.split.fallback": [False],
    "task.options.derived": [{"age": {"of": "weight", "transform": "log"}}],
}
ALLOWED = {
    "name": lambda _: True,
    "description": lambda _: True,
    "training.seed": lambda _: True,
    "training.learning_rate": lambda value: value <= 0.01,
    "training.epochs": lambda value: value <= 4,
    "training.batch_size": lambda value: value % 64 == 0,
    "rounds.last": lambda value: 1 <= value <= 20,
    "rounds.patience": lambda _: True,
}
ALLOWED_OPTIONS = {
    "task.options.reader": lambda _: True,  # it has no effect
    "task.options.numbers": lambda value: value == ["dose"],
    "task.options.hidden": lambda _: True,
    "task.options.trees.learning_rate": lambda _: True,
    "task.options.trees.max_depth": lambda value: value <= 4,
    "task.options.trees.l2": lambda value: value >= 4,
}


def changed(content, changes):
    result = copy.deepcopy(content)
    for key, value in changes.items():
        *tables, name = key.split(".")
        table = result
        for each in tables:
            table = table.setdefault(each, {})
        if value is REMOVED:
            table.pop(name, None)
        else:
            table[name] = value
    return result


def study(content):
    return msgspec.convert(content, Study)


def passes(original, changes):
    return not compare_settings(study(original), study(changed(original, changes))).errors


def is_valid_change(original, key, value):
    try:
        other = study(changed(original, {key: value}))
        task_type(other.task).validate(other)
    except (msgspec.ValidationError, OperatorError):
        return False
    return other != study(original)


def is_allowed(original, key, value):
    rules = ALLOWED
    if study(original).task.name == "tabular":
        rules = ALLOWED | ALLOWED_OPTIONS
    return key in rules and rules[key](value)


@pytest.mark.slow
@pytest.mark.parametrize("key", sorted(KEYS))
def test_each_key_passes_as_a_variant_only_if_it_is_allow_listed(key):
    outcomes = []
    for original in ORIGINALS:
        for value in SPECIAL_VALUES.get(key, [*VALUES, True]):
            if is_valid_change(original, key, value):
                assert passes(original, {key: value}) == is_allowed(original, key, value), (original, value)
                outcomes.append((original, passes(original, {key: value})))

    # The task for digits accepts any options, so it does not show that a valid value was tried.
    if key not in ("task.options", "task.options.model"):
        assert any(original is not COMMON for original, _ in outcomes)
    assert any(has_passed for _, has_passed in outcomes) == (key in ALLOWED | ALLOWED_OPTIONS)


@pytest.mark.slow
@settings(derandomize=True, max_examples=300, deadline=None)
@given(
    original=st.sampled_from(ORIGINALS),
    tuned=st.dictionaries(st.sampled_from(sorted(ALLOWED | ALLOWED_OPTIONS)), st.integers(0, 130) | st.floats(0, 1)),
    other=st.dictionaries(st.sampled_from(sorted(STUDY_KEYS.keys() - {"task.options"})), st.sampled_from(VALUES)),
)
def test_several_changes_pass_exactly_if_each_does(original, tuned, other):
    changes = {key: value for key, value in (tuned | other).items() if is_valid_change(original, key, value)}
    assert passes(original, changes) == all(is_allowed(original, key, value) for key, value in changes.items())


@given(rows=st.integers(1, 5000), size=st.integers(1, 1024) | st.sampled_from([128, 192, 640]))
def test_no_batch_of_a_variant_is_smaller_than_the_smallest_of_the_original(rows, size):
    if passes(NETWORK, {"training.batch_size": size}):
        assert (rows % size or size) >= (rows % 64 or 64)


@pytest.mark.parametrize(
    "changes",
    [
        {"task.options.model": "trees"},
        {"task.options.hidden": [65]},
        {"task.options.hidden": [8, 8, 8]},
        {"task.options.numbers": ["age", "dose", "sex"], "task.options.categories": REMOVED},
        {"task.options.categories": {"sex": ["f", "m"], "age": 4096}},
        {"task.options.split": REMOVED},
        {"task.options": {"label": 5}},
        {"rounds.last": REMOVED},
        {"privacy.sites": REMOVED},
    ],
)
def test_change_outside_the_bounds_is_rejected(changes):
    assert not passes(NETWORK, changes)


@pytest.mark.parametrize(
    ("original", "key", "value"),
    [
        (TREES, "trees.monotone", {"age": "up"}),
        (NETWORK, "split.copies", "x` - at `$.q"),
        (NETWORK, "split.copies", "x` - at `$.categories[...].a"),
        (IMAGES, "group", "a{99999999999999999999}"),
        pytest.param(IMAGES, "group", "(" * 3000, id="nested"),
    ],
)
def test_invalid_options_of_another_member_raise_nothing(original, key, value):
    assert not passes(original, {f"task.options.{key}": value})


def test_patience_is_bounded_only_if_nothing_else_ends_the_study():
    assert passes(NETWORK, {"rounds.patience": REMOVED})

    open_ended = changed(NETWORK, {"rounds.last": REMOVED})
    assert passes(open_ended, {"rounds.patience": 4})
    assert not passes(open_ended, {"rounds.patience": 6})
    assert not passes(open_ended, {"rounds.patience": REMOVED})


def test_dropped_feature_takes_its_entries_along_and_a_kept_feature_keeps_them():
    entries = {"optional": ["dose"], "expect": {"dose": {"to": 9}}, "trees": {"monotone": {"dose": "increasing"}}}
    original = tabular(classes=["0", "1"], model="trees", unlisted_buckets=4, **entries)
    removals = {f"task.options.{key}": REMOVED for key in (*entries, "unlisted_buckets")}

    assert passes(original, {**removals, "task.options.numbers": ["age"], "task.options.categories": REMOVED})
    for key in removals:
        assert not passes(original, {key: REMOVED})


@pytest.mark.parametrize(("copies", "may_drop_any"), [("together", True), ("separate", False)])
def test_dropped_feature_must_not_change_a_private_split(copies, may_drop_any):
    original = tabular(classes=["0", "1"], split={"columns": ["age", "y"], "copies": copies})
    private = changed(original, {"privacy.epsilon": 1.0})

    assert passes(original, {"task.options.numbers": ["age"]})
    assert passes(private, {"task.options.numbers": ["dose"]})
    assert passes(private, {"task.options.numbers": ["age"]}) == may_drop_any


def test_dropped_feature_must_not_change_the_cohort():
    ranged = tabular(where={"age": {"from": 65}}, expect={"age": {"to": 99}})
    assert passes(ranged, {"task.options.numbers": ["dose"]})
    assert not passes(ranged, {"task.options.numbers": ["dose"], "task.options.expect": REMOVED})

    case_sensitive = tabular(where={"gene": ["Aa"]}, categories={"gene": ["AA", "Aa"]})
    assert not passes(case_sensitive, {"task.options.categories": REMOVED})


@pytest.mark.parametrize(
    "changes",
    [
        {"privacy.sites": REMOVED},
        {"task.options.split": REMOVED},
        {"task.code": DIGEST},
        {"task.bundle": DIGEST},
        {"task.name": "script"},
        {"task.name": "statistics", "task.kind": "analysis"},
        {"rounds.last": 0},
    ],
)
def test_unsuitable_study_has_no_variants(changes):
    original = changed(NETWORK, changes)
    assert find_original_error(study(original))
    assert not passes(original, {"name": "b"})


def test_private_study_needs_a_budget():
    private = study(changed(COMMON, {"privacy.epsilon": 1.0}))
    assert find_budget_error(private, {"digits": Data()})
    assert not find_budget_error(private, {"digits": Data(epsilon=4.0)})
    assert not find_budget_error(study(COMMON), {"digits": Data()})


@pytest.mark.parametrize(
    ("key", "allowed", "refused"), [("steps", 32, 7), ("steps", 9, 33), ("weight_decay", 0, 0.2), ("input_l1", 0, 0.2)]
)
def test_optional_training_key_may_change_within_its_bound(key, allowed, refused):
    original = changed(NETWORK, {"training.steps": 8, "training.weight_decay": 0.1, "training.input_l1": 0.1})
    assert passes(original, {f"training.{key}": allowed})
    assert not passes(original, {f"training.{key}": refused})


def test_variant_without_numbers_needs_no_bins():
    original = tabular(classes=["0", "1"], numeric_bins=8)
    assert passes(original, {"task.options.numbers": REMOVED, "task.options.numeric_bins": REMOVED})
    assert not passes(original, {"task.options.numeric_bins": REMOVED})


@pytest.mark.parametrize("requirements", [{"peft": "2"}, {"peft": "1", "other": ""}, {}])
def test_variant_keeps_the_packages(requirements):
    def study(table):
        return msgspec.convert({**NETWORK, "task": {**NETWORK["task"], "requirements": table}}, Study)

    original = study({"peft": "1"})
    assert not compare_settings(original, original).errors
    assert compare_settings(original, study(requirements)).errors
