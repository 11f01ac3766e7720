"""A task or an analysis never runs with an installed module in place of a helper that was reviewed."""

import statistics
import sys

import pytest

from appliance.common.errors import OperatorError
from appliance.common.ids import compute_digest
from appliance.protocol.bundle import Bundle
from appliance.protocol.settings import TaskSettings
from appliance.trainer.loading.bundle_folder import code_folder
from appliance.trainer.loading.task_code import code_digest, verify_requirements
from appliance.trainer.process.analysis_loader import load_analysis
from appliance.trainer.programs.module_names import describe_shadowed_modules

IMPORTED = statistics.__name__


@pytest.fixture(autouse=True)
def restored_path(monkeypatch):
    monkeypatch.setattr(sys, "path", [*sys.path])


@pytest.mark.parametrize("load", [verify_requirements, load_analysis])
@pytest.mark.parametrize("helper", [f"{IMPORTED}.py", f"{IMPORTED}/__init__.py"])
def test_bundle_with_the_name_of_an_imported_module_is_refused(load, helper):
    bundle = Bundle({"capped_mean.py": f"import {IMPORTED}", helper: ""})
    task = TaskSettings("capped_mean:make", bundle=bundle.digest)
    with code_folder(bundle, task, None) as folder, pytest.raises(OperatorError, match=f"task.bundle.*{IMPORTED}"):
        load(task, folder)


@pytest.mark.parametrize("key", ["files", "code"])
def test_helper_with_the_name_of_an_installed_module_is_refused(tmp_path, key):
    (tmp_path / "capped_mean.py").write_text(f"import {IMPORTED}")
    (tmp_path / f"{IMPORTED}.py").touch()
    code = code_digest("capped_mean:make", tmp_path)
    files = {f"{IMPORTED}.py": compute_digest(b"")} if key == "files" else {}
    task = TaskSettings("capped_mean:make", code=code, files=files)
    with pytest.raises(OperatorError, match=f"task.{key}.*{IMPORTED}"):
        verify_requirements(task, tmp_path)


@pytest.mark.parametrize(
    ("source", "is_refused"),
    [
        ("print('inspect')", False),
        ("from . import inspect", False),
        ("from inspect import rows", True),
        ("__import__('inspect')", True),
        ("from importlib import import_module as load; load('inspect')", True),
        ("import twice", True),
    ],
)
def test_shadowed_module_is_refused_only_if_the_code_may_import_it(tmp_path, source, is_refused):
    (tmp_path / "twice").mkdir()
    for name in ("inspect.py", "twice.py", "twice/__init__.py"):
        (tmp_path / name).touch()
    (tmp_path / "capped_mean.py").write_text(source)
    sys.path.insert(0, str(tmp_path))
    assert bool(describe_shadowed_modules(tmp_path)) == is_refused
