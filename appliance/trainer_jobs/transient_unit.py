"""Starts a worker in a transient copy of the trainer's systemd unit."""

import contextlib
import functools
import os
import pwd
import re
import signal
import socket
import time
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from appliance.common.errors import OperatorError
from appliance.consent.privacy_limit import sharing_variables
from appliance.protocol.settings import Data
from appliance.site.client import INSTALLED_STATE_DIR, SOCKET
from appliance.system.files import TRAINER_SERVICE_DIR, state_errors
from appliance.system.hidden_paths import HIDDEN_DIRECTORIES
from appliance.trainer.confinement.boundary import Boundary
from appliance.trainer.confinement.launch_request import list_entries
from appliance.trainer.confinement.view import Access, resolve_view
from appliance.trainer_jobs.connection import Connection
from appliance.trainer_jobs.input_mounts import InputMounts, Mount
from appliance.trainer_jobs.job import Inputs, Job
from appliance.trainer_jobs.unit_file import PACKAGED_UNIT, RUNTIME_UNITS, TransientUnit, quote_path, show
from appliance.trainer_jobs.view_mounts import ViewMounts

_TIMEOUT_S = 60.0
_EXIT_TIMEOUT_S = 5.0
_POLL_INTERVAL_S = 0.1
_OVERRIDES = """
[Unit]
Description=p2pfl-node, for a command that acts as the trainer

[Service]
ExecStart=/usr/libexec/p2pfl-trainer {option}
EnvironmentFile=-{sockets}/environment
StandardInput=file:{sockets}/messages
StandardOutput=file:{sockets}/messages
StandardError=file:{sockets}/log
# What a killed process leaves there would stay in memory for as long as the trainer runs.
TemporaryFileSystem=/dev/shm:mode=1777
# A job takes no work from the node, and spends no privacy budget.
InaccessiblePaths=-{site_api}
ReadOnlyPaths=-{ledgers}
"""
_READ_ONLY = f"""
StateDirectory=
ReadWritePaths=
ReadWritePaths=-{TRAINER_SERVICE_DIR}/.cache
"""


def is_available() -> bool:
    """Return whether the packages are installed, and systemd runs."""
    return PACKAGED_UNIT.exists() and RUNTIME_UNITS.is_dir()


@contextlib.contextmanager
def unit_worker(
    job: Job[Any], user: pwd.struct_passwd, boundary: Boundary | None, *, is_own_code: bool
) -> Iterator[Connection]:
    """Start a worker, and afterwards end all of its processes. This needs root. Raises OperatorError."""
    unit = TransientUnit()
    overrides = _OVERRIDES.format(
        option="--site-job" if job.needs_site_python else "--job",
        sockets=unit.sockets,
        site_api=(INSTALLED_STATE_DIR / SOCKET).parent,
        ledgers=TRAINER_SERVICE_DIR / "privacy",
    )
    variables = {}
    if boundary is not None:
        overrides += unit.own_group_settings(user)
        variables = sharing_variables(boundary.dataset, boundary.datasets)
    if job.is_read_only:
        overrides += _READ_ONLY

    # The streams are closed last, when no process can block the thread that reads the log.
    with contextlib.ExitStack() as streams, unit.cleaning_up():
        with state_errors("write", unit.copies):
            unit.copies.mkdir(mode=0o700)

        directory = None
        mounts = []
        if job.inputs != Inputs():
            directory = _working_directory()
            hides_homes = _hides_homes()
            input_mounts = InputMounts(user, unit.copies, hides_homes=hides_homes)
            with state_errors("copy the command's files to", unit.copies):
                mounts = input_mounts.provide(job.inputs, directory, with_neighbours=is_own_code)
                overrides += _mount_settings(mounts)
            if hides_homes:
                # The mounts cover the homes. "yes" would discard them, and systemd 239 ignores "tmpfs" in this unit.
                overrides += "ProtectHome=no\n"
        if boundary is not None:
            with state_errors("write", unit.copies):
                overrides += _boundary_settings(boundary, mounts, unit, is_read_only=job.is_read_only)

        with state_errors("write", unit.sockets):
            unit.sockets.mkdir(mode=0o700)
            message_server = streams.enter_context(_listen(unit.sockets / "messages"))
            log_server = streams.enter_context(_listen(unit.sockets / "log"))
            environment = format_environment(job.dataset, variables)
            (unit.sockets / "environment").write_text(environment)  # only root can enter the directory

        unit.start(overrides)
        messages = streams.enter_context(_accept(message_server, unit.name))
        log = streams.enter_context(_accept(log_server, unit.name))
        yield Connection(
            writer=messages.makefile("wb"),
            reader=streams.enter_context(messages.makefile("rb")),
            log=streams.enter_context(log.makefile("rb")),
            directory=directory,
            describe_exit=functools.partial(_describe_exit, unit.name),
            needs_sandbox=True,
        )


def format_environment(data: Data | None, further: Mapping[str, str] | None = None) -> str:
    """Return the ``EnvironmentFile`` with a dataset's variables, and with the interpreter of a job."""
    variables = dict(further or {})
    if "P2PFL_PYTHON" in os.environ:
        variables["P2PFL_PYTHON"] = os.environ["P2PFL_PYTHON"]
    if data is not None:
        variables.update(data.environment or {})
        if data.python:
            variables["P2PFL_PYTHON"] = str(data.python)

    lines = []
    for name, value in variables.items():
        escaped = re.sub(r'["\\`$]', r"\\\g<0>", value)
        lines.append(f'{name}="{escaped}"\n')
    return "".join(lines)


def _hides_homes() -> bool:
    """Return whether the trainer's sandbox hides the home directories. That is assumed if its unit is not loaded."""
    properties = show(PACKAGED_UNIT.name, "LoadState", "ProtectHome")
    return properties["LoadState"] != "loaded" or properties["ProtectHome"] in ("yes", "tmpfs")


def _working_directory() -> Path:
    try:
        return Path.cwd()
    except FileNotFoundError:
        return Path("/")


def _mount_settings(mounts: list[Mount]) -> str:
    return "".join(f"BindReadOnlyPaths={quote_path(mount.source)}:{quote_path(mount.target)}\n" for mount in mounts)


def _boundary_settings(boundary: Boundary, inputs: list[Mount], unit: TransientUnit, *, is_read_only: bool) -> str:
    """Return the settings that apply a boundary, beside the mounts of the job's inputs."""
    replaced = [*HIDDEN_DIRECTORIES, *(mount.target for mount in inputs)]
    entries = list_entries(resolve_view(boundary))
    usable = [Path(entry.path) for entry in entries if entry.access is not Access.NONE]
    usable += [mount.target for mount in inputs]

    settings = ""
    mounted = []
    for entry in entries:
        path = Path(entry.path)
        if path.exists() and not any(map(path.is_relative_to, replaced)):
            mounted.append(entry)
        elif not any(other.is_relative_to(path) for other in usable):  # the unit may lack the path
            settings += f"InaccessiblePaths={quote_path(Path(f'-{path}'))}\n"
    return settings + ViewMounts(mounted, unit.copies / ".hidden", is_read_only=is_read_only).settings


def _listen(path: Path) -> socket.socket:
    server = socket.create_server(str(path), family=socket.AF_UNIX)
    server.settimeout(_TIMEOUT_S)
    return server


def _accept(server: socket.socket, unit: str) -> socket.socket:
    try:
        connection, _ = server.accept()
    except TimeoutError:
        raise OperatorError(_describe_exit(unit)) from None
    return connection


def _describe_exit(unit: str) -> str:
    deadline = time.monotonic() + _EXIT_TIMEOUT_S
    while show(unit, "MainPID")["MainPID"] != "0" and time.monotonic() < deadline:
        time.sleep(_POLL_INTERVAL_S)

    properties = show(unit, "Result", "ExecMainStatus")
    result = properties["Result"]
    status = int(properties["ExecMainStatus"])
    if result in ("signal", "oom-kill") and status == signal.SIGKILL:
        return "the trainer's process was killed, perhaps for lack of memory; raise MemoryMax of p2pfl-trainer"

    if result in ("signal", "core-dump"):
        cause = signal.strsignal(status)
    else:
        cause = f"exit status {status}"
    return f"the trainer's process has ended without a result ({cause}); see journalctl -u {unit}"
