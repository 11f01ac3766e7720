"""A study accepts an existing model only if the names and the order of its inputs and outputs agree."""

import json
import random

import numpy as np
import pytest
import safetensors

from appliance.aggregation.model_schema import Schema, find_schema_difference, read_schema
from appliance.aggregation.serialization import MAX_METADATA_BYTES, parse, serialize, serialize_arrays
from appliance.aggregation.trees.forest import Forest
from appliance.common.errors import OperatorError
from appliance.common.ids import compute_digest
from appliance.protocol.model_metadata import TensorLayout
from appliance.protocol.settings import TaskSettings
from appliance.protocol.study import Study
from appliance.study_setup.initial_schema import (
    missing_schema_warning,
    validate_initial_schema,
    with_exported_schema,
)
from appliance.task_types.registry import task_type

OPTIONS = {
    "label": "repaid",
    "classes": ["no", "late", "yes"],
    "numbers": ["income", "debt", "age"],
    "categories": {"job": ["clerk", "smith", "farmer"], "town": 4, "sex": ["f", "m", "x"]},
}
LAYOUT = (TensorLayout("w", "F32", (2,)),)


def study(**changes):
    return Study("next", initial="model.safetensors", task=TaskSettings("tabular", options=OPTIONS | changes))


def model(metadata=None):
    return serialize({"w": np.ones(2, np.float32)}, LAYOUT, metadata)


SCHEMA = task_type(study().task).schema()
SOURCES = {"own schema": (model(SCHEMA.to_metadata()), None), "its study's schema": (model(), study())}


@pytest.mark.parametrize("source", SOURCES)
def test_every_permutation_is_refused_unless_it_changes_nothing(source):
    rng, accepted = random.Random(0), 0

    def shuffled(items):
        return rng.sample(items, len(items)) if isinstance(items, list) and rng.random() < 0.3 else items

    for _ in range(300):
        categories = {name: shuffled(values) for name, values in shuffled([*OPTIONS["categories"].items()])}
        other = study(classes=shuffled(OPTIONS["classes"]), numbers=shuffled(OPTIONS["numbers"]), categories=categories)
        if json.dumps(other.task.options) == json.dumps(OPTIONS):
            validate_initial_schema(other, *SOURCES[source])
            accepted += 1
        else:
            with pytest.raises(OperatorError, match="another order"):
                validate_initial_schema(other, *SOURCES[source])
    assert 20 < accepted < 200


@pytest.mark.parametrize(
    ("changes", "named"),
    [
        ({"label": "fraud"}, ["repaid", "fraud"]),
        ({"numbers": ["income", "debt", "height"]}, ["age", "height"]),
        ({"classes": ["no", "late", "early"]}, ["yes", "early"]),
        ({"categories": OPTIONS["categories"] | {"sex": ["f", "m", "d"]}}, ["sex", "[x]", "[d]"]),
        ({"categories": OPTIONS["categories"] | {"sex": 4}}, ["sex", "4 hash buckets"]),
        ({"categories": {}}, ["job, town, sex"]),
    ],
)
def test_refusal_names_the_difference(changes, named):
    with pytest.raises(OperatorError) as raised:
        validate_initial_schema(study(**changes), *SOURCES["own schema"])
    assert all(name in str(raised.value) for name in named)


def test_spelling_and_training_options_may_differ():
    other = study(numbers=["Income", "DEBT", "age"], class_weights=[1, 2, 3], split={"group": "customer"})
    validate_initial_schema(other, *SOURCES["own schema"])


def test_custom_tasks_are_compared_in_what_both_name():
    assert not find_schema_difference(Schema(classes=("cat", "dog")), Schema(numbers=("x",)))
    assert find_schema_difference(Schema(classes=("a", "A")), Schema(classes=("A", "a")))


def test_model_with_a_schema_is_an_ordinary_safetensors_file(tmp_path):
    schema = Schema(classes=tuple(f'class "{index}" é' for index in range(1000)))
    content = model(schema.to_metadata())
    (tmp_path / "model").write_bytes(content)
    with safetensors.safe_open(tmp_path / "model", "numpy") as file:
        assert json.loads(file.metadata()["schema"])["classes"] == [*schema.classes]
    assert read_schema(content) == schema
    assert parse(content, LAYOUT)["w"].tolist() == [1, 1]


def test_oversized_schema_is_refused():
    with pytest.raises(OperatorError, match="exceed"):
        Schema(numbers=("x" * MAX_METADATA_BYTES,)).to_metadata()


def test_only_a_model_without_any_known_schema_gets_a_warning():
    assert missing_schema_warning(study(), model(), None)
    assert missing_schema_warning(study(), model({"schema": "of another program"}), None)
    assert not any(missing_schema_warning(study(), *source) for source in SOURCES.values())


def test_export_metadata_supplies_the_schema_of_its_own_model_only(tmp_path):
    schema = json.loads(SCHEMA.to_metadata()["schema"])
    for digest, expected in ((compute_digest(model()), SCHEMA), (compute_digest(b"other"), None)):
        (tmp_path / "model.json").write_text(json.dumps({"digest": digest, "schema": schema}))
        assert read_schema(with_exported_schema(model(), tmp_path / "model")) == expected


def test_other_kind_of_model_is_named_before_any_difference_of_the_schemas():
    trees = serialize_arrays(Forest.empty(3, [5, 5, 5], 3).to_arrays(), SCHEMA.to_metadata())
    validate_initial_schema(study(model="trees"), trees, None)
    for changes, content in (({"model": "trees"}, model(SCHEMA.to_metadata())), ({}, trees)):
        with pytest.raises(OperatorError, match="trees"):
            validate_initial_schema(study(unlisted_buckets=8, **changes), content, None)
