"""The advice for a missing library fits the Python that lacks it."""

import sys

from appliance.system import installation
from appliance.system.installation import PACKAGED_ENVIRONMENT, install_advice
from appliance.trainer.loading.import_errors import describe_import_error


def test_packaged_python_is_never_advised_to_use_pip(monkeypatch):
    monkeypatch.setattr(sys, "prefix", str(PACKAGED_ENVIRONMENT))
    assert "dnf install p2pfl-trainer" in install_advice("matplotlib")
    assert "install" not in install_advice("tensorboard")


def test_packaged_trainer_is_advised_to_use_dnf_only_for_what_the_package_has(monkeypatch):
    monkeypatch.setattr(sys, "prefix", str(PACKAGED_ENVIRONMENT))
    assert "dnf install p2pfl-trainer" in describe_import_error(ModuleNotFoundError(name="torch"))
    assert "dnf" not in describe_import_error(ModuleNotFoundError(name="monai"))


def test_sites_own_python_is_named(monkeypatch):
    monkeypatch.setattr(installation, "__file__", str(PACKAGED_ENVIRONMENT / "python/appliance/installation.py"))
    assert f"{sys.executable} -m pip install onnx" in install_advice("onnx")
