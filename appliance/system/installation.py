"""Where the RPMs install this program, and how to add a library to the running Python."""

import sys
from pathlib import Path

from appliance.common.shell import format_command

PACKAGED_COMMAND = Path("/usr/bin/p2pfl-node")
PACKAGED_ENVIRONMENT = Path("/usr/lib64/p2pfl-node")
"""The Python environment of the RPMs. It has no pip, and ``PACKAGED_COMMAND`` ignores all other environments."""
BUNDLED_EXTRAS = frozenset({"matplotlib", "onnx", "onnxruntime", "onnxscript"})
"""The optional libraries that the package p2pfl-trainer includes."""
TRAINER_ONLY_MODULES = frozenset({"torch", "pyarrow", "dp_accounting", "scipy", "torchvision", "PIL"})
"""The trainer's required modules that the package p2pfl-node-core lacks. Most commands don't need them."""


def is_packaged_code() -> bool:
    """Return whether this module comes from the RPMs. A site's own Python can import it from there too."""
    return Path(__file__).is_relative_to(PACKAGED_ENVIRONMENT)


def is_packaged_python() -> bool:
    return Path(sys.prefix) == PACKAGED_ENVIRONMENT


def install_advice(*libraries: str) -> str:
    """Return an instruction that makes optional libraries available. They are named as pip names them."""
    names = " ".join(libraries)
    if is_packaged_python():
        if BUNDLED_EXTRAS.issuperset(libraries):
            return "run sudo dnf install p2pfl-trainer"
        return f"the RPMs lack {names}, so use your own Python environment (docs/operations/rhel.md)"

    if is_packaged_code():
        return "run " + format_command([sys.executable, "-m", "pip", "install", *libraries])
    return "run " + format_command(["pip", "install", *libraries])
