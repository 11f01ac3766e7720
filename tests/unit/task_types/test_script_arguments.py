"""The key ``task.options.arguments`` of a bundle's script."""

import dataclasses
import tomllib

import pytest
from msgspec.structs import replace

from appliance.common.errors import OperatorError
from appliance.drafting.from_bundle import draft_from_entry
from appliance.drafting.study_text import Target
from appliance.protocol.bundle import Bundle
from appliance.protocol.settings import TaskSettings
from appliance.protocol.study import Study
from appliance.study_setup.start_rules import ANY_CLUSTER, validate_start
from appliance.task_types.registry import task_type


def script(**options):
    bundle = Bundle({"train.py": ""})
    return Study("mine", task=TaskSettings("script", options={"script": "train.py", **options}, bundle=bundle.digest))


def test_arguments_are_used_only_when_every_member_knows_them():
    older = dataclasses.replace(ANY_CLUSTER, protocol=3)
    validate_start(script(), older)
    validate_start(script(arguments=[]), ANY_CLUSTER)
    with pytest.raises(OperatorError, match="arguments needs protocol 4"):
        validate_start(script(arguments=[]), older)

    for protocol, expected in ((3, None), (4, [])):
        draft = draft_from_entry("mine", "train.py", Target(data="rows", protocol=protocol))
        assert tomllib.loads(draft.text)["task"]["options"].get("arguments") == expected


@pytest.mark.parametrize("arguments", ["--epochs 3", ["--epochs", 3], ["a\0"]])
def test_arguments_must_be_a_list_of_texts(arguments):
    study = script(arguments=arguments)
    with pytest.raises(OperatorError, match="list of texts"):
        task_type(study.task).validate(study)


def test_range_in_packages_is_used_only_when_every_member_knows_it():
    def with_packages(version):
        return replace(script(), task=replace(script().task, packages={"peft": version}))

    older = dataclasses.replace(ANY_CLUSTER, protocol=6)
    validate_start(with_packages("0.22"), older)
    validate_start(with_packages(">=0.22"), ANY_CLUSTER)
    with pytest.raises(OperatorError, match="needs protocol 7"):
        validate_start(with_packages(">=0.22"), older)
