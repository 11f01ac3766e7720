"""pip crashes on a wheel with a wrong checksum."""

import hashlib
import sys
import zipfile

import pytest

from appliance.common.errors import OperatorError
from appliance.environments.pip_process import PackageSource, Pip
from appliance.study_setup.prepared_environment import InstalledPackage

pytestmark = pytest.mark.slow


def write_wheel(directory, name, *, is_damaged):
    path = directory / f"{name}-1.0-py3-none-any.whl"
    with zipfile.ZipFile(path, "w") as wheel:
        wheel.writestr(f"{name}.py", "intact = True\n")
        wheel.writestr(f"{name}-1.0.dist-info/METADATA", f"Metadata-Version: 2.1\nName: {name}\nVersion: 1.0\n")
        wheel.writestr(f"{name}-1.0.dist-info/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n")
        wheel.writestr(f"{name}-1.0.dist-info/RECORD", "")
    if is_damaged:
        path.write_bytes(path.read_bytes().replace(b"intact", b"broken"))
    return InstalledPackage(name=name, version="1.0", sha256=hashlib.sha256(path.read_bytes()).hexdigest())


def test_error_names_the_wheel_without_the_traceback(tmp_path):
    packages = [write_wheel(tmp_path, "first", is_damaged=False), write_wheel(tmp_path, "second", is_damaged=True)]
    staging = tmp_path / "staging"
    staging.mkdir()

    with pytest.raises(OperatorError) as caught:
        Pip(sys.executable, PackageSource(wheels=tmp_path), staging, user=None).unpack(packages)
    assert caught.value.cause.startswith(str(tmp_path / "second-1.0-py3-none-any.whl"))
    assert "^^^" not in str(caught.value)
