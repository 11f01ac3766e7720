"""A task or an analysis never runs with an installed module in place of a helper that was reviewed."""

import statistics
import sys

import pytest

from appliance.common.errors import OperatorError
from appliance.common.ids import compute_digest
from appliance.protocol.bundle import Bundle
from appliance.protocol.settings import TaskSettings
from appliance.trainer.bundle_folder import code_folder
from appliance.trainer.process.analysis_loader import load_analysis
from appliance.trainer.task_code import code_digest, verify_requirements

IMPORTED = statistics.__name__


@pytest.fixture(autouse=True)
def restored_path(monkeypatch):
    monkeypatch.setattr(sys, "path", [*sys.path])


@pytest.mark.parametrize("load", [verify_requirements, load_analysis])
@pytest.mark.parametrize("helper", [f"{IMPORTED}.py", f"{IMPORTED}/__init__.py"])
def test_bundle_with_the_name_of_an_imported_module_is_refused(load, helper):
    bundle = Bundle({"capped_mean.py": "", helper: ""})
    task = TaskSettings("capped_mean:make", bundle=bundle.digest)
    with code_folder(bundle, task, None) as folder, pytest.raises(OperatorError, match=f"task.bundle.*{IMPORTED}"):
        load(task, folder)


def test_pinned_helper_with_the_name_of_an_installed_module_is_refused(tmp_path):
    (tmp_path / "capped_mean.py").touch()
    (tmp_path / f"{IMPORTED}.py").touch()
    code = code_digest("capped_mean:make", tmp_path)
    task = TaskSettings("capped_mean:make", code=code, files={f"{IMPORTED}.py": compute_digest(b"")})
    with pytest.raises(OperatorError, match=f"task.files.*{IMPORTED}"):
        verify_requirements(task, tmp_path)
