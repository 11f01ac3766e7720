"""A study that continues or evaluates a model must keep the model's monotone constraints."""

import json

import numpy as np
import pytest

from appliance.aggregation.serialization import serialize_arrays
from appliance.common.errors import OperatorError
from appliance.common.ids import compute_digest
from appliance.protocol.settings import Rounds, TaskSettings
from appliance.protocol.study import Study
from appliance.study_setup.initial_constraints import validate_origin_constraints
from appliance.study_setup.study_file import read_initial_model

MONOTONE = {"income": "increasing", "debt": "decreasing"}


def study(name, monotone=None, initial="study:m", last=20):
    options = {"label": "repaid", "classes": [0, 1], "model": "trees", "numbers": ["income", "debt", "age"]}
    if monotone:
        options["trees"] = {"monotone": monotone}
    return Study(name, initial=initial, task=TaskSettings("tabular", options=options), rounds=Rounds(last=last))


TRAINED = study("m", MONOTONE, initial=None)
EVALUATION = study("e", MONOTONE, last=0)


@pytest.mark.parametrize("last", [0, 20])
@pytest.mark.parametrize("origin", [TRAINED, EVALUATION])
@pytest.mark.parametrize("monotone", [None, {"income": "increasing"}, MONOTONE | {"debt": "increasing"}])
def test_dropped_or_reversed_constraint_is_rejected_and_named(origin, monotone, last):
    with pytest.raises(OperatorError, match='debt = "decreasing"'):
        validate_origin_constraints(study("next", monotone, last=last), origin)


@pytest.mark.parametrize(
    "later", [study("next", MONOTONE), study("next", MONOTONE | {"age": "increasing"}), EVALUATION]
)
def test_repeated_constraints_are_accepted(later):
    validate_origin_constraints(later, TRAINED)


@pytest.mark.parametrize("last", [0, 20])
def test_export_metadata_supplies_the_constraints_of_its_own_file_only(tmp_path, last):
    model = serialize_arrays({"w": np.ones(2, np.float32)})
    (tmp_path / "model").write_bytes(model)
    metadata = tmp_path / "model.json"

    metadata.write_text(json.dumps({"file_digest": compute_digest(model), "monotone": MONOTONE}))
    assert read_initial_model(study("next", MONOTONE, initial="model", last=last), tmp_path)
    with pytest.raises(OperatorError, match='income = "increasing"'):
        read_initial_model(study("next", initial="model", last=last), tmp_path)

    metadata.write_text(json.dumps({"file_digest": compute_digest(b"other"), "monotone": MONOTONE}))
    assert read_initial_model(study("next", initial="model", last=last), tmp_path)
