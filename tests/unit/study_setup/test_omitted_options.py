"""An option that a user omits has today's value, and a stored study without it keeps its digest."""

import msgspec
import pytest

from appliance.protocol.bundle import Bundle
from appliance.protocol.study import Study
from appliance.study_setup.study_file import parse_study, render_study, study_from_mapping
from appliance.task_types.flower_app import omits_partition_keys

BUNDLE = Bundle({"train.py": ""}).digest
REGRESSION = {"name": "tabular", "options": {"label": "y", "numbers": ["x"]}}
IMAGES = {"name": "image-classification", "options": {"classes": ["a", "b"]}}
SCRIPT = {"name": "script", "bundle": BUNDLE, "options": {"script": "train.py"}}


def with_options(task, **options):
    return task | {"options": task["options"] | options}


@pytest.mark.parametrize(
    ("task", "added"),
    [
        (REGRESSION, {"calibrate": True}),
        (IMAGES, {"copies": "together"}),
        (SCRIPT, {"arguments": []}),
        (with_options(REGRESSION, calibrate=False), {}),
        (with_options(REGRESSION, classes=["a", "b"]), {}),
        (with_options(REGRESSION, model="trees"), {}),
        ({"name": "script", "options": {}}, {}),
    ],
)
def test_omitted_option_is_written_only_where_it_applies(task, added):
    study = study_from_mapping({"name": "s", "task": task, "privacy": {"exchange": "sum"}, "rounds": {"last": 9}})
    assert study.task.options == task["options"] | added


@pytest.mark.parametrize(
    "task",
    [
        REGRESSION,
        IMAGES,
        SCRIPT,
        with_options(REGRESSION, calibrate=False, reader=2),
        with_options(SCRIPT, arguments=["s"]),
    ],
)
def test_file_of_a_stored_study_has_its_digest(task):
    stored = msgspec.convert({"name": "s", "task": task}, Study)
    assert parse_study(render_study(stored), "s.toml").digest == stored.digest


@pytest.mark.parametrize(("options", "omits"), [({}, True), ({"partition_keys": True}, False)])
def test_flower_app_gets_partition_keys_only_if_its_study_asks(options, omits):
    study = study_from_mapping({"name": "s", "task": {"name": "flower", "bundle": BUNDLE, "options": options}})
    assert omits_partition_keys(study.task) == omits
