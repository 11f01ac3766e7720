"""What ``test_dataset_environment.py`` shares with other tests."""

import site
import sysconfig
import venv
from pathlib import Path


def create_python(prefix, module, *, has_libraries=True):
    """Return the interpreter of a new environment with one module of its own."""
    venv.create(prefix, symlinks=True)
    packages = Path(sysconfig.get_path("purelib", "venv", vars={"base": str(prefix)}))
    (packages / f"{module}.py").write_text("VALUE = 1.0")
    if has_libraries:
        (packages / "shared.pth").write_text("\n".join(site.getsitepackages()))
    return prefix / "bin" / "python"
