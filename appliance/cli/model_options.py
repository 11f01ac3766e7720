"""Options and helpers that the ``model`` commands share."""

import contextlib
from pathlib import Path

import click

from appliance.common.errors import OperatorError
from appliance.common.ids import Version
from appliance.config.config import Config
from appliance.operator.model_versions import VERSION_ALIASES
from appliance.site.client import INSTALLED

_MAX_VERSION = 2**62 - 1


def parse_version(text: str) -> Version | str:
    """Parse a VERSION argument: a number, ``best`` or ``latest``."""
    if text in VERSION_ALIASES:
        return text
    with contextlib.suppress(ValueError):
        if 0 <= (version := int(text)) <= _MAX_VERSION:
            return version
    raise click.BadParameter(f"{text!r} is not a version number, best or latest.")


study_option = click.option("--study", help="Study name.  [default: the most recently trained study]")
_TRAINER_SERVICE_DIR = Path("/var/lib/p2pfl-trainer")


def trainer_dir(config: Config) -> Path:
    """Return the trainer's state directory. The installed trainer service has a separate one."""
    default = config.state / "trainer"
    return _TRAINER_SERVICE_DIR if config.state == INSTALLED and not default.exists() else default


def check_overwrite(*paths: Path, force: bool) -> None:
    for path in paths:
        if path.exists() and not force:
            raise OperatorError(f"{path} already exists; use --force to overwrite it")
