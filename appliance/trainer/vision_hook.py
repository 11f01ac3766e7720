"""Makes an environment's Python call ``declare_operators`` when it starts.

Usage: python -m appliance.trainer.vision_hook [SITE_PACKAGES]   (default: that of this Python)
"""

import sys
import sysconfig
from pathlib import Path

from appliance.trainer import vision

_MODULE = "p2pfl_torchvision"


def install_hook(site_packages: Path) -> None:
    """Write a .pth file and its module into an environment's directory of packages."""
    # A copy: an import of appliance at start-up would hide the one that a program later puts first on its path.
    source = Path(vision.__file__).read_bytes()
    (site_packages / f"{_MODULE}.py").write_bytes(source)
    (site_packages / f"{_MODULE}.pth").write_text(f"import {_MODULE}; {_MODULE}.declare_operators()\n")


if __name__ == "__main__":
    directory = sys.argv[1] if len(sys.argv) > 1 else sysconfig.get_path("purelib")
    install_hook(Path(directory))
