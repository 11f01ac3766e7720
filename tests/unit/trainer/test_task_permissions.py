"""Task code that the trainer's user may not read, as under umask 077."""

import os
import sys
import tempfile
from pathlib import Path

import pytest

from appliance.common.errors import OperatorError
from appliance.trainer.loading.task_code import code_digest


@pytest.mark.parametrize("closed", [".", "closed_task", "closed_task/sub", "closed_task/__init__.py"])
def test_unreadable_path_is_named_and_chmod_needs_no_restart(closed, monkeypatch):
    monkeypatch.setattr(sys, "path", [])
    user = os.geteuid()
    os.seteuid(user or 65534)  # root may read anything
    try:
        with tempfile.TemporaryDirectory(dir="/tmp") as name:
            code = Path(name)
            (code / "closed_task/sub").mkdir(parents=True)
            (code / "closed_task/__init__.py").touch()
            (code / closed).chmod(0)
            with pytest.raises(OperatorError, match=f"read {code / closed};"):
                code_digest("closed_task:make", code)
            (code / closed).chmod(0o700)
            assert code_digest("closed_task:make", code)
    finally:
        os.seteuid(user)
