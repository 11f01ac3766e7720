"""The key ``task.options.arguments`` of a bundle's script."""

import pytest

from appliance.common.errors import OperatorError
from appliance.protocol.bundle import Bundle
from appliance.protocol.settings import TaskSettings
from appliance.protocol.study import Study
from appliance.task_types.registry import task_type


def script(**options):
    bundle = Bundle({"train.py": ""})
    return Study("mine", task=TaskSettings("script", options={"script": "train.py", **options}, bundle=bundle.digest))


@pytest.mark.parametrize("arguments", ["--epochs 3", ["--epochs", 3], ["a\0"]])
def test_arguments_must_be_a_list_of_texts(arguments):
    study = script(arguments=arguments)
    with pytest.raises(OperatorError, match="list of texts"):
        task_type(study.task).validate(study)
