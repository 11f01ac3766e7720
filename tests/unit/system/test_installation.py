"""The advice for a missing library fits the Python that lacks it."""

import sys

from appliance.system import installation
from appliance.system.installation import PACKAGED_ENVIRONMENT, install_advice


def test_packaged_python_is_never_advised_to_use_pip(monkeypatch):
    monkeypatch.setattr(sys, "prefix", str(PACKAGED_ENVIRONMENT))
    assert "dnf install p2pfl-trainer" in install_advice("matplotlib")
    assert "install" not in install_advice("tensorboard")


def test_sites_own_python_is_named(monkeypatch):
    monkeypatch.setattr(installation, "__file__", str(PACKAGED_ENVIRONMENT / "python/appliance/installation.py"))
    assert f"{sys.executable} -m pip install onnx" in install_advice("onnx")
