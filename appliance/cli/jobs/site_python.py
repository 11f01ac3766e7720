"""The interpreter that a site has chosen for its trainer."""

import os
import re
from pathlib import Path

from appliance.config.config import Config
from appliance.config.toml import read_config_text
from appliance.site.client import INSTALLED

TRAINER_ENVIRONMENT = Path("/etc/sysconfig/p2pfl-trainer")


def trainer_python(config: Config | None) -> str:
    """Return ``P2PFL_PYTHON`` from the environment, or else as the installed trainer service has it; or ""."""
    is_installed = config is not None and config.state == INSTALLED
    if "P2PFL_PYTHON" in os.environ or not is_installed or not os.access(TRAINER_ENVIRONMENT, os.R_OK):
        return os.environ.get("P2PFL_PYTHON", "")
    values = re.findall(r"(?m)^\s*P2PFL_PYTHON\s*=(.*)", read_config_text(TRAINER_ENVIRONMENT))
    return values[-1].strip().strip("\"'") if values else ""
