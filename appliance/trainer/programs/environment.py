"""The environment variables and the working directory of a study's code."""

import contextlib
import json
import os
import shutil
import socket
import sys
import tempfile
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import TYPE_CHECKING

import appliance
from appliance.protocol.settings import Data
from appliance.protocol.study import Study
from appliance.site.devices import DEVICE_VARIABLE
from appliance.site.mapped_file import CHECKPOINTS_VARIABLE
from appliance.site.order_source import STUDY_VARIABLE
from appliance.site.own_model import KEPT_STATE_VARIABLE, OWN_MODEL_VARIABLE
from appliance.site.yielding import RESTARTABLE_VARIABLE
from appliance.system.files import state_errors
from appliance.system.study_seed import SEED_VARIABLE
from appliance.task_types.registry import task_type
from appliance.trainer.confinement.working_directory import enter_substitute, find_closed_entries
from appliance.trainer.programs import bootstrap, site_customization
from appliance.trainer.programs.links import create_links

if TYPE_CHECKING:
    from appliance.trainer.programs.site_settings import SiteSettings

OFFLINE_DEFAULTS = {"HF_HUB_OFFLINE": "1", "WANDB_MODE": "disabled"}
"""With these, libraries use their caches at once, instead of waiting for the network."""
_UNINHERITED_VARIABLES = (
    "NOTIFY_SOCKET",
    "WATCHDOG_USEC",
    "WATCHDOG_PID",
    "PYTHONPATH",
    "P2PFL_CONFIG",
    "P2PFL_DATA",
    SEED_VARIABLE,
)
_REPLACED_VARIABLE = "P2PFL_REPLACED"
"""Holds the values that a task's variables have replaced, so that ``inherited_environment`` can undo them."""


def inherited_environment() -> dict[str, str]:
    """Return the trainer's own variables, without those of any dataset."""
    environment = dict(os.environ)
    replaced = json.loads(environment.pop(_REPLACED_VARIABLE, "{}"))
    environment.update(replaced)
    return {
        name: value for name, value in environment.items() if value is not None and name not in _UNINHERITED_VARIABLES
    }


def dataset_variables(data: Data, python: str, *, is_offline: bool = False) -> dict[str, str]:
    """Return what a study's code gets on top of ``inherited_environment``, in the trainer and in every command.

    Args:
        is_offline: whether ``OFFLINE_DEFAULTS`` apply even if this process has a network.
    """
    inherited = inherited_environment()
    variables = {}
    if is_offline or not _has_network():
        variables = {name: inherited.get(name, value) for name, value in OFFLINE_DEFAULTS.items()}
    variables.update(data.environment or {})

    search_path = variables.get("PATH", inherited.get("PATH", os.defpath))
    executable = shutil.which(python) or python
    directory = os.path.dirname(os.path.abspath(executable))  # not resolved: a virtual environment's is a link
    variables["PATH"] = os.pathsep.join(filter(None, [directory, search_path]))
    return variables


def _has_network() -> bool:
    try:
        return any(name != "lo" for _, name in socket.if_nameindex())
    except OSError:  # a sandbox forbids the query
        return False


def program_environment(study: Study, site: "SiteSettings", code: Path, scratch: Path, socket: Path) -> dict[str, str]:
    links = {name: str(target) for name, target in (site.data.links or {}).items()}
    setup = bootstrap.Setup(
        code=str(code), scratch=str(scratch), python=site.python, node_config=site.node_config(study.task), links=links
    )
    is_recorded = task_type(study.task).has_server_app  # it must behave as in its recording, which has no network
    environment = {
        "OMP_NUM_THREADS": str(site.machine.threads),  # an inherited value takes precedence
        **inherited_environment(),
        **dataset_variables(site.data, site.python, is_offline=is_recorded),
        "PYTHONPATH": str(scratch / "lib"),
        "PYTHONUNBUFFERED": "1",
        "P2PFL_SITE": str(socket.absolute()),
        STUDY_VARIABLE: f"{study.name}@{study.digest}",
        DEVICE_VARIABLE: site.machine.device,
        bootstrap.SETUP_VARIABLE: json.dumps(setup),
        "FLWR_TELEMETRY_ENABLED": "0",
        "FLWR_DISABLE_UPDATE_CHECK": "1",
        "FLWR_HOME": str(scratch / "flwr"),
        CHECKPOINTS_VARIABLE: str(site.checkpoints or ""),
        KEPT_STATE_VARIABLE: str(site.kept_state or ""),
    }

    if site.checkpoints:  # only a trainer stores the model, and restarts a script
        environment[OWN_MODEL_VARIABLE] = str(bootstrap.own_model_path(scratch).absolute())
        environment[RESTARTABLE_VARIABLE] = str(bootstrap.restartable_marker(scratch).absolute())
    if site.data.path:
        environment["P2PFL_DATA"] = str(site.data.path.absolute())
    if site.machine.device == "cpu":
        environment["CUDA_VISIBLE_DEVICES"] = ""
    return environment


def link_packages(directory: Path) -> None:
    """Create a program's ``PYTHONPATH``: this project's packages without their libraries, which are for this Python."""
    installed = Path(appliance.__file__).parents[1]
    directory.mkdir()
    for package in ("appliance", "p2pfl_node"):
        (directory / package).symlink_to(installed / package)
    (directory / "sitecustomize.py").symlink_to(site_customization.__file__)


def find_task_dataset(study: Study, datasets: Mapping[str, Data]) -> Data | None:
    """Return the dataset of a task or an analysis with its own code; None for a built-in task or a program."""
    if study.task.is_built_in or task_type(study.task).runs_program:
        return None
    return datasets.get(study.task.data)


def task_variables(data: Data, python: str) -> dict[str, str]:
    """Like ``dataset_variables``, for a process in which ``inherited_environment`` must be able to undo them."""
    variables = dataset_variables(data, python)
    inherited = inherited_environment()
    replaced = {name: inherited.get(name) for name in variables}
    return {_REPLACED_VARIABLE: json.dumps(replaced), **variables}  # first, because another thread may be reading


def enter_task_environment(data: Data, directory: Path) -> None:
    """Give this process a dataset's variables. With links, ``directory`` becomes its working directory.

    So does a directory inside it, if confinement has closed the present one. Raises OperatorError.
    """
    os.environ.update(task_variables(data, sys.executable))
    if data.links:
        with state_errors("write", directory):
            directory.mkdir(mode=0o700, parents=True, exist_ok=True)
            os.chdir(directory)
    elif entries := find_closed_entries():
        with state_errors("write", directory):
            enter_substitute(directory / "work", entries)
    create_links(directory, data.links or {})


@contextlib.contextmanager
def task_environment(study: Study, datasets: Mapping[str, Data], directory: Path | None = None) -> Iterator[None]:
    """Like ``enter_task_environment``, but only within the block, and by default with a temporary directory."""
    data = find_task_dataset(study, datasets)
    if data is None:
        yield
        return

    with contextlib.ExitStack() as stack:
        if directory is None:
            directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="p2pfl-node.work.")))
        if data.links:
            stack.enter_context(contextlib.chdir("/"))  # returns to the present directory afterwards
        elif find_closed_entries():
            stack.enter_context(contextlib.chdir(os.curdir))
        previous = {name: os.environ.get(name) for name in task_variables(data, sys.executable)}
        stack.callback(_restore_variables, previous)

        enter_task_environment(data, directory)
        yield


def _restore_variables(values: Mapping[str, str | None]) -> None:
    for name, value in values.items():
        if value is None:
            os.environ.pop(name, None)
        else:
            os.environ[name] = value
