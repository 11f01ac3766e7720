"""``task.code`` runs the source that it hashed, and a bundle's missing packages are found without running it."""

import py_compile
import subprocess
import sys

import pytest

from appliance.protocol.bundle import Bundle
from appliance.protocol.settings import TaskSettings
from appliance.trainer.programs.missing_packages import find_missing_packages

PROGRAM = """
import sys
from pathlib import Path
from appliance.protocol.settings import TaskSettings
from appliance.trainer.loading.task_code import code_digest, verify_requirements

folder = Path(sys.argv[1])
verify_requirements(TaskSettings("pkg:make", code=code_digest("pkg:make", folder)), folder)
(folder / "pkg" / "lazy.py").write_text("VALUE = 'edited'")
import pkg.lazy, sibling
print(pkg.VALUE, pkg.lazy.VALUE, sibling.VALUE)
"""


@pytest.mark.slow
def test_neither_cached_bytecode_nor_a_later_edit_runs_and_siblings_are_imported(tmp_path):
    (tmp_path / "pkg").mkdir()
    init = tmp_path / "pkg" / "__init__.py"
    init.write_text("VALUE = 'cached'")
    py_compile.compile(str(init), invalidation_mode=py_compile.PycInvalidationMode.UNCHECKED_HASH)
    for path in (init, init.with_name("lazy.py"), tmp_path / "sibling.py"):
        path.write_text("VALUE = 'source'")
    assert subprocess.check_output([sys.executable, "-c", PROGRAM, tmp_path], text=True).split() == ["source"] * 3


def test_missing_packages_are_named_and_no_code_runs(tmp_path):
    source = (
        f"open({str(tmp_path / 'ran')!r}, 'w')\nimport absent_one.part, json, helper\ndef f():\n  import optional\n"
    )
    project = 'project.dependencies = ["numpy<1", "absent-two[extra]", "msgspec", "x; os_name == \'nt\'"]'
    bundle = Bundle({"train.py": source, "helper.py": "(" * 5000, "pyproject.toml": project})
    task = TaskSettings("flower", packages={"numpy": "0.1"}, bundle=bundle.digest)
    found = find_missing_packages(sys.executable, task, bundle)
    assert len(found.errors) == 2
    assert all(word in text for word, text in zip(("flwr", "numpy 0.1"), found.errors, strict=True))
    expected = "helper.py", "absent_one", "numpy<1", "absent-two"
    assert all(
        word in text
        for word, text in zip(expected, sorted(found.warnings, key=lambda t: "helper" not in t), strict=True)
    )
    assert not (tmp_path / "ran").exists()
    assert "trainer.python" in find_missing_packages(str(tmp_path / "python"), task, bundle).errors[0]
