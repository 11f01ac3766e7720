"""The interpreter that a site has chosen for its trainer."""

import os
import re
from pathlib import Path

from appliance.config.config import Config
from appliance.config.toml import read_config_text
from appliance.site.client import INSTALLED_STATE_DIR

TRAINER_ENVIRONMENT = Path("/etc/sysconfig/p2pfl-trainer")
_PYTHON_ASSIGNMENT = re.compile(r"(?m)^\s*P2PFL_PYTHON\s*=(.*)")


def trainer_python(config: Config | None) -> str:
    """Return ``P2PFL_PYTHON`` from this environment, or else from the installed trainer's; empty if it is unset."""
    if "P2PFL_PYTHON" in os.environ:
        return os.environ["P2PFL_PYTHON"]

    is_installed = config is not None and config.state == INSTALLED_STATE_DIR
    if not is_installed or not os.access(TRAINER_ENVIRONMENT, os.R_OK):
        return ""

    values: list[str] = _PYTHON_ASSIGNMENT.findall(read_config_text(TRAINER_ENVIRONMENT))
    if not values:
        return ""
    return values[-1].strip().strip("\"'")
