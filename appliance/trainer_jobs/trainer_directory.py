"""Locates the trainer's state directory."""

import os
from pathlib import Path

from appliance.config.config import Config
from appliance.site.client import INSTALLED_STATE_DIR
from appliance.system.files import TRAINER_SERVICE_DIR


def trainer_dir(config: Config) -> Path:
    """Return the trainer's state directory. The installed trainer service has a separate one."""
    default = config.state / "trainer"
    if config.state == INSTALLED_STATE_DIR and not default.exists():
        return TRAINER_SERVICE_DIR
    return default


def can_read_trainer_dir(config: Config) -> bool:
    """Return whether this user may read the trainer's directory. A missing directory counts as readable."""
    directory = trainer_dir(config)
    return os.access(directory, os.R_OK | os.X_OK) or not os.path.exists(directory)
