"""Replaces a task process with one that is confined, and has a dataset's interpreter and variables, from its start.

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
from appliance.protocol.settings import Data
from appliance.system.files import state_errors
from appliance.trainer.confinement import launch
from appliance.trainer.confinement.boundary import Boundary
from appliance.trainer.loading.scratch_directory import package_links_path
from appliance.trainer.process.data_settings import DataSettings
from appliance.trainer.process.task_process import Replacement
from appliance.trainer.programs.descendants import exit_with_parent
from appliance.trainer.programs.environment import task_variables
from appliance.trainer.programs.links import create_links
from appliance.trainer_jobs import messages

_SUCCESSOR = "appliance.cli.trainer_successor"


class SuccessorRequest(Struct, frozen=True):
    """What the new process takes over. ``config`` and ``reloaded_at`` are as the trainer has loaded them."""

    file: Path
    config: Config
    reloaded_at: int | None
    directory: Path
    data: Data
    boundary: Boundary | None
    trainer_python: str
    is_auxiliary: bool
    status_fd: int


def replace_process(
    replacement: Replacement, *, file: Path, config: Config, settings: DataSettings, directory: Path
) -> NoReturn:
    """Execute ``trainer_successor`` in the dataset's interpreter. Raises OperatorError."""
    config = replace(config, data=dict(settings.read()))
    boundary = replacement.boundary
    status = replacement.status
    request = SuccessorRequest(
        file=file,
        config=config,
        reloaded_at=settings.reloaded_at,
        directory=directory,
        data=replacement.data,
        boundary=boundary,
        trainer_python=sys.executable,
        is_auxiliary=replacement.is_auxiliary,
        status_fd=status.fd,
    )

    python = str(replacement.data.python or sys.executable)
    environment = {**os.environ, **task_variables(replacement.data, python)}
    search_path = [str(_link_packages(directory))]
    if not replacement.data.needs_own_process:
        search_path += filter(None, sys.path)
    environment["PYTHONPATH"] = os.pathsep.join(search_path)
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
        exit_with_parent(os.getppid())  # for this thread, which alone outlasts the exec
        try:
            launch.execute(boundary, [python, "-P", "-m", _SUCCESSOR, str(stream.fileno())], environment)
        except OperatorError:
            status.exit_error = None
            raise
        except OSError as error:
            status.exit_error = None
            raise OperatorError(f"{subject} can't be run ({error.strerror})") from None


def _link_packages(directory: Path) -> Path:
    """Return a directory with this project's packages, but not their libraries, which are compiled for this Python."""
    links = package_links_path(directory)
    with state_errors("write", links):
        links.mkdir(mode=0o700, parents=True, exist_ok=True)

    installed = Path(appliance.__file__).parents[1]
    create_links(links, {package: installed / package for package in ("appliance", "p2pfl_node")})
    return links
