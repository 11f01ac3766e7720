"""The interpreter that a site has chosen for its trainer, or for a study."""

import os
import re
import sys
from pathlib import Path

from appliance.config.config import Config
from appliance.config.toml import read_config_text
from appliance.protocol.study import Study
from appliance.site.client import INSTALLED_STATE_DIR
from appliance.task_types.registry import task_type

TRAINER_ENVIRONMENT = Path("/etc/sysconfig/p2pfl-trainer")
_PYTHON_ASSIGNMENT = re.compile(r"(?m)^\s*P2PFL_PYTHON\s*=(.*)")


def study_python(config: Config, study: Study) -> str:
    """Return the interpreter in which a site runs a study's own code."""
    data = config.data.get(study.task.data)
    if data is not None and data.python:
        return str(data.python)
    if config.trainer.python and task_type(study.task).runs_program:
        return str(config.trainer.python)
    return trainer_python(config) or sys.executable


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
