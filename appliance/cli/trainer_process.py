"""Replaces a task process with one that has a dataset's interpreter and variables from its first instruction.

The process keeps its ID, so the supervisor notices nothing.
"""

import os
import sys
import tempfile
from pathlib import Path
from typing import NoReturn

from msgspec import Struct
from msgspec.structs import replace

import appliance
from appliance.common.errors import OperatorError
from appliance.config.config import Config
from appliance.jobs import messages
from appliance.protocol.settings import Data
from appliance.system.files import state_errors
from appliance.trainer.loading.scratch_directory import SCRATCH_DIR
from appliance.trainer.process.data_settings import DataSettings
from appliance.trainer.process.task_process import Replacement
from appliance.trainer.programs.environment import task_variables
from appliance.trainer.programs.links import create_links

_SUCCESSOR = "appliance.cli.trainer_successor"


class SuccessorRequest(Struct, frozen=True):
    """What the new process takes over. ``config`` and ``reloaded_at`` are as the trainer has loaded them."""

    file: Path
    config: Config
    reloaded_at: int | None
    directory: Path
    data: Data
    trainer_python: str
    is_auxiliary: bool
    status_fd: int
    supervisor: int


def replace_process(
    replacement: Replacement, *, file: Path, config: Config, settings: DataSettings, directory: Path
) -> NoReturn:
    """Execute ``trainer_successor`` in the dataset's interpreter. Raises OperatorError."""
    # The default interpreter of other studies' ServerApps must stay the trainer's.
    machine = replace(config.trainer, python=config.trainer.python or Path(sys.executable))
    config = replace(config, data=dict(settings.read()), trainer=machine)
    status = replacement.status
    request = SuccessorRequest(
        file=file,
        config=config,
        reloaded_at=settings.reloaded_at,
        directory=directory,
        data=replacement.data,
        trainer_python=sys.executable,
        is_auxiliary=replacement.is_auxiliary,
        status_fd=status.fd,
        supervisor=os.getppid(),
    )

    python = str(replacement.data.python or sys.executable)
    environment = {**os.environ, **task_variables(replacement.data, python)}
    environment["PYTHONPATH"] = str(_link_packages(directory))
    subject = f"data.{replacement.name}.python: {python}"

    with state_errors("write", Path(tempfile.gettempdir())), tempfile.TemporaryFile() as stream:
        messages.send(stream, request)
        stream.seek(0)
        os.set_inheritable(stream.fileno(), True)
        os.set_inheritable(status.fd, True)
        # The successor withdraws this reason once its imports have succeeded.
        status.exit_error = OperatorError(
            f"{subject} can't import the trainer's libraries", remedy="p2pfl-node check names what it lacks"
        )
        try:
            os.execve(python, [python, "-P", "-m", _SUCCESSOR, str(stream.fileno())], environment)  # noqa: S606 - the operator's own Python
        except OSError as error:
            status.exit_error = None
            raise OperatorError(f"{subject} can't be run ({error.strerror})") from None


def _link_packages(directory: Path) -> Path:
    """Return a directory with this project's packages, but not their libraries, which are compiled for this Python."""
    links = directory / SCRATCH_DIR / "lib"
    with state_errors("write", links):
        links.mkdir(mode=0o700, parents=True, exist_ok=True)

    installed = Path(appliance.__file__).parents[1]
    create_links(links, {package: installed / package for package in ("appliance", "p2pfl_node")})
    return links
