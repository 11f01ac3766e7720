"""The types of task, and the rule that other code asks them instead of recognizing a task itself."""

import ast
import re
from pathlib import Path

import pytest
from msgspec.structs import replace

import appliance
from appliance.common.errors import OperatorError
from appliance.protocol.settings import BUILT_IN_TRAINING_TASKS, TaskSettings
from appliance.protocol.study import Study
from appliance.task_types.registry import TASK_TYPES, task_type
from appliance.trainer.loading.task_code import BUILT_IN

PACKAGE = Path(appliance.__file__).parent
DIGEST = "sha256:" + "0" * 64
TASKS = [
    ("Digits", TaskSettings(name="ann")),
    ("Digits", TaskSettings(name="cnn")),
    ("TabularNetwork", TaskSettings(name="tabular")),
    ("TabularNetwork", TaskSettings(name="tabular", options={"model": ["trees"]})),
    ("Trees", TaskSettings(name="tabular", options={"model": "trees"})),
    ("Images", TaskSettings(name="image-classification")),
    ("Script", TaskSettings(name="script")),
    ("Script", TaskSettings(name="script", bundle=DIGEST)),
    ("FlowerApp", TaskSettings(name="flower", bundle=DIGEST)),
    ("Plugin", TaskSettings(name="flower", code=DIGEST)),
    ("Plugin", TaskSettings(name="statistics", code=DIGEST)),
    ("Plugin", TaskSettings(name="ours:make", bundle=DIGEST, options={"model": "trees"})),
    ("Statistics", TaskSettings(name="statistics", kind="analysis")),
    ("Analysis", TaskSettings(name="ours:count", kind="analysis", code=DIGEST)),
]
MAY_RECOGNIZE_TASKS = {
    # These define formats, which must not follow a change in a class.
    "protocol/amendment_rules.py",
    "protocol/privacy_unit.py",
    "protocol/study.py",
    "protocol/study_validation.py",
    "analysis/versions.py",
    "federation/studies/provenance.py",
    # These map a name to the trainer's code, or inspect the object that this code has created.
    "trainer/loading/task_code.py",
    "trainer/privacy/dp_sgd.py",
}


@pytest.mark.parametrize(("expected", "task"), TASKS)
def test_settings_decide_the_type(expected, task):
    assert type(task_type(task)).__name__ == expected


def test_every_type_and_built_in_task_has_an_example():
    assert {type(task_type(task)) for _, task in TASKS} == TASK_TYPES
    assert set(BUILT_IN) == set(BUILT_IN_TRAINING_TASKS) <= {task.name for _, task in TASKS}


@pytest.mark.parametrize(("name", "task"), TASKS)
def test_type_that_runs_a_users_code_is_never_built_in(name, task):
    found = task_type(task)
    assert task.is_built_in != (found.imports_code or found.runs_program)


@pytest.mark.parametrize(("name", "task"), TASKS)
def test_type_refuses_only_the_formats_that_its_model_lacks(name, task):
    expected = {"Trees": {"torch", "lightgbm"}, "Script": set(), "FlowerApp": set()}.get(name, {"torch", "onnx"})
    study = Study(name="s", task=task)

    for form in {"safetensors", "committed"} | expected:
        task_type(task).validate_export(study, form)
    for form in {"torch", "onnx", "lightgbm"} - expected:
        with pytest.raises(OperatorError, match="--format"):
            task_type(task).validate_export(study, form)


def test_analysis_with_the_name_of_a_script_starts_no_program():
    script = TaskSettings(name="script", bundle=DIGEST)
    assert task_type(script).runs_bundled_program
    assert not task_type(replace(script, kind="analysis")).runs_bundled_program


def _recognizes_a_task(source: str) -> bool:
    # Without the classes, there can be no ``isinstance``.
    if re.search(r"task\.has_trees|config\.task_types\.(?!registry|base)\w+ import", source):
        return True
    if not re.search(r"task\.(name|kind)\b", source):
        return False

    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Compare) and ast.unparse(node.left).endswith(("task.name", "task.kind")):
            return True
        if isinstance(node, ast.Match) and ast.unparse(node.subject).endswith(("task.name", "task.kind")):
            return True
    return False


@pytest.mark.slow
def test_other_modules_ask_the_type_instead_of_recognizing_a_task():
    """To fix a failure, declare the capability that the module needs in ``TaskType``."""
    files = [file for file in PACKAGE.rglob("*.py") if file.parent.name != "task_types"]
    found = {str(file.relative_to(PACKAGE)) for file in files if _recognizes_a_task(file.read_text())}
    assert found == MAY_RECOGNIZE_TASKS
