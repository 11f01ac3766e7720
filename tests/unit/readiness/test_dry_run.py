"""``p2pfl-node check STUDY`` runs in the trainer's Python, and names the device."""

import re
import sys

import pytest
from msgspec.structs import replace

from appliance.config import template
from appliance.config.config import load
from appliance.protocol.settings import Privacy, TaskSettings
from appliance.site.client import INSTALLED_STATE_DIR
from appliance.trainer_jobs import site_python
from tests.unit.cli.check.command_helpers import STUDY, check, config  # noqa: F401 - a fixture

pytestmark = pytest.mark.slow

ANALYSES = {"numbers": ["a"], "analyses": [{"method": "summary"}]}
OWN_PYTHON = f"""#!{sys.executable}
import runpy, sys
sys.executable = __file__
print('Welcome to the cluster', end='', flush=True)
sys.modules.update(dict.fromkeys(["aiohttp", "cryptography", "rich", *%r]))
module, sys.argv = sys.argv[3], sys.argv[3:]
runpy.run_module(module, run_name="__main__")
"""
"""A Python that lacks the libraries that only the node needs."""


@pytest.fixture
def file(config):  # noqa: F811 - the fixture
    return config


def use_python(directory, monkeypatch, *missing):
    python = directory / "python"
    python.write_text(OWN_PYTHON % (missing,))
    python.chmod(0o755)
    monkeypatch.setenv("P2PFL_PYTHON", str(python))
    return python


@pytest.mark.ci_cases("task1")
@pytest.mark.parametrize("task", [STUDY.task, TaskSettings("statistics", "table", kind="analysis", options=ANALYSES)])
def test_check_gives_same_report_from_trainers_python(file, tmp_path, monkeypatch, task):
    study = replace(STUDY, task=task, privacy=Privacy("sum"))
    expected = check(file, study)
    python = use_python(tmp_path, monkeypatch)
    monkeypatch.setitem(sys.modules, "torch", None)
    result = check(file, study)
    assert result.exit_code == 0, result.output
    assert result.output.replace(f"  python      {python}\n", "") == expected.output != result.output
    assert bool(re.search(r"\n  device +(cpu|cuda) \(", result.output)) == study.kind.has_model


def test_check_fails_if_trainers_python_lacks_pytorch_or_is_missing(file, tmp_path, monkeypatch):
    python = use_python(tmp_path, monkeypatch, "torch")
    result = check(file, STUDY)
    assert (result.exit_code, "torch" in result.output, str(python) in result.output) == (1, True, True)
    python.unlink()
    result = check(file, STUDY)
    assert (result.exit_code, "P2PFL_PYTHON" in result.output) == (1, True)


def test_error_in_trainers_python_keeps_its_remedy(file, tmp_path, monkeypatch):
    (tmp_path / "changed.py").write_text("")
    settings = load(file)
    file.write_text(template.render(replace(settings, studies=replace(settings.studies, code=tmp_path))))
    study = replace(STUDY, task=TaskSettings("changed:make", "table", code="sha256:" + "0" * 64))
    use_python(tmp_path, monkeypatch)
    result = check(file, study)
    assert (result.exit_code, "study new new --from" in result.output) == (1, True), result.output


@pytest.mark.parametrize(
    ("text", "expected"),
    [("#P2PFL_PYTHON=/a\n", ""), ("P2PFL_PYTHON=/a\nOTHER=1\n P2PFL_PYTHON='/b c' \n", "/b c"), (None, "")],
)
def test_installed_node_has_python_of_trainer_service(file, tmp_path, monkeypatch, text, expected):
    monkeypatch.delenv("P2PFL_PYTHON", raising=False)
    monkeypatch.setattr(site_python, "TRAINER_ENVIRONMENT", tmp_path / "sysconfig")
    if text is not None:
        (tmp_path / "sysconfig").write_text(text)
    assert site_python.trainer_python(replace(load(file), state=INSTALLED_STATE_DIR)) == expected
    assert not site_python.trainer_python(load(file))
