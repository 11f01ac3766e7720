"""The interpreter that a site has chosen for its trainer, or for a study."""

import os
import re
import sys
from pathlib import Path

from appliance.config.config import Config
from appliance.config.toml import read_config_text
from appliance.protocol.study import Study
from appliance.site.client import INSTALLED_STATE_DIR
from appliance.study_setup.prepared_environment import base_python, with_environment

TRAINER_ENVIRONMENT = Path("/etc/sysconfig/p2pfl-trainer")
_PYTHON_ASSIGNMENT = re.compile(r"(?m)^\s*P2PFL_PYTHON\s*=(.*)")


def study_python(config: Config, study: Study) -> str:
    """Return the interpreter that a configuration names for a study's own code."""
    return base_python(config, study.task, default_python(config))


def default_python(config: Config) -> str:
    """Return the interpreter of the site's trainer."""
    return trainer_python(config) or sys.executable


def prepared_config(config: Config, study: Study) -> Config:
    """Return the configuration with which a job runs a study's code: that in any environment of ``study prepare``."""
    return with_environment(config, study.task, default_python(config))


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
