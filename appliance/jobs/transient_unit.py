"""Starts a worker as a transient copy of the trainer's systemd unit, with the site's drop-ins.

The copy is a unit file below /run. ``systemd-run`` would reject the settings that an older systemd ignores in a file,
and would not expand their specifiers.
"""

import contextlib
import functools
import os
import pwd
import re
import secrets
import signal
import socket
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from appliance.common.errors import OperatorError
from appliance.jobs.connection import Connection
from appliance.jobs.input_mounts import InputMounts, Mount
from appliance.jobs.job import Inputs, Job
from appliance.protocol.settings import Data
from appliance.site.client import INSTALLED_STATE_DIR, SOCKET
from appliance.system.files import TRAINER_SERVICE_DIR, state_errors

PACKAGED_UNIT = Path("/usr/lib/systemd/system/p2pfl-trainer.service")
_RUNTIME_UNITS = Path("/run/systemd/system")
_TIMEOUT_S = 60.0
_EXIT_TIMEOUT_S = 5.0
_POLL_INTERVAL_S = 0.1
_OVERRIDES = """
[Unit]
Description=p2pfl-node, for a command that acts as the trainer

[Service]
Type=simple
NotifyAccess=none
WatchdogSec=0
Restart=no
KillMode=control-group
TimeoutStopSec=5
RuntimeDirectoryPreserve=yes
ExecCondition=
ExecStartPre=
ExecStart=
ExecStartPost=
ExecStop=
ExecStopPost=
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
_CLEANUP = """
trap '' HUP INT TERM
read -r nothing
unit=$1
shift
systemctl stop "$unit"
systemctl reset-failed "$unit"
rm -rf -- "$@"
"""


def is_available() -> bool:
    """Return whether the packages are installed, and systemd runs."""
    return PACKAGED_UNIT.exists() and _RUNTIME_UNITS.is_dir()


@contextlib.contextmanager
def unit_worker(job: Job[Any], user: pwd.struct_passwd, *, is_own_code: bool) -> Iterator[Connection]:
    """Start a worker, and afterwards end all of its processes. This needs root. Raises OperatorError."""
    name = f"p2pfl-job-{secrets.token_hex(6)}"
    unit_file = _RUNTIME_UNITS / f"{name}.service"
    sockets = Path("/run/systemd", name)  # SELinux lets systemd open sockets only in its own directory
    copies = Path("/var/cache", name)  # /run is in memory

    overrides = _OVERRIDES.format(
        option="--site-job" if job.needs_site_python else "--job",
        sockets=sockets,
        site_api=(INSTALLED_STATE_DIR / SOCKET).parent,
        ledgers=TRAINER_SERVICE_DIR / "privacy",
    )
    if job.is_read_only:
        overrides += _READ_ONLY

    # The streams are closed last, when no process can block the thread that reads the log.
    with contextlib.ExitStack() as streams, _cleanup_process(unit_file.name, unit_file, sockets, copies):
        directory = None
        if job.inputs != Inputs():
            directory = _working_directory()
            hides_homes = _hides_homes()
            input_mounts = InputMounts(user, copies, hides_homes=hides_homes)
            with state_errors("copy the command's files to", copies):
                copies.mkdir(mode=0o700)
                mounts = input_mounts.provide(job.inputs, directory, with_neighbours=is_own_code)
                overrides += _mount_settings(mounts)
            if hides_homes:
                # The mounts cover the homes. "yes" would discard them, and systemd 239 ignores "tmpfs" in this unit.
                overrides += "ProtectHome=no\n"

        with state_errors("write", unit_file):
            sockets.mkdir(mode=0o700)
            message_server = streams.enter_context(_listen(sockets / "messages"))
            log_server = streams.enter_context(_listen(sockets / "log"))
            (sockets / "environment").write_text(format_environment(job.dataset))  # only root can enter the directory
            unit_file.write_text(_trainer_settings() + overrides)
            unit_file.chmod(0o644)  # otherwise systemd logs a warning

        _systemctl("start", unit_file.name)
        messages = streams.enter_context(_accept(message_server, unit_file.name))
        log = streams.enter_context(_accept(log_server, unit_file.name))
        yield Connection(
            writer=messages.makefile("wb"),
            reader=streams.enter_context(messages.makefile("rb")),
            log=streams.enter_context(log.makefile("rb")),
            directory=directory,
            describe_exit=functools.partial(_describe_exit, unit_file.name),
            needs_sandbox=True,
        )


def format_environment(data: Data | None) -> str:
    """Return the ``EnvironmentFile`` with a dataset's variables, and with the interpreter of a job."""
    variables = {}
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


def _trainer_settings() -> str:
    """Return the ``[Service]`` sections of the trainer's unit and its drop-ins."""
    properties = _show(PACKAGED_UNIT.name, "LoadState", "FragmentPath", "DropInPaths")
    if properties["LoadState"] == "loaded":
        fragment = properties["FragmentPath"]
    else:  # a site that runs its own programs may have masked the unit
        fragment = str(PACKAGED_UNIT)
    drop_ins = [file for file in properties["DropInPaths"].split() if os.path.exists(file)]

    lines = []
    for file in (fragment, *drop_ins):
        section = ""
        for line in Path(file).read_text(errors="replace").splitlines():
            if line.lstrip().startswith("["):
                section = line.strip()
            if section == "[Service]":
                lines.append(line)
    return "\n".join([*lines, ""])


def _hides_homes() -> bool:
    """Return whether the trainer's sandbox hides the home directories. That is assumed if its unit is not loaded."""
    properties = _show(PACKAGED_UNIT.name, "LoadState", "ProtectHome")
    return properties["LoadState"] != "loaded" or properties["ProtectHome"] in ("yes", "tmpfs")


def _working_directory() -> Path:
    try:
        return Path.cwd()
    except FileNotFoundError:
        return Path("/")


def _mount_settings(mounts: list[Mount]) -> str:
    return "".join(f"BindReadOnlyPaths={_quote(mount.source)}:{_quote(mount.target)}\n" for mount in mounts)


def _quote(path: Path) -> str:
    """Return a path as a quoted value of a unit file."""
    text = str(path)
    if not text.isprintable():
        raise OperatorError(f"{path}: systemd can't mount a path with such characters", remedy="rename it")

    for character in ("\\", '"'):
        text = text.replace(character, f"\\{character}")
    text = text.replace("%", "%%")
    return f'"{text}"'


def _cleanup_process(unit: str, *paths: Path) -> subprocess.Popen[bytes]:
    """Start a process that stops the unit and removes the paths when its input ends, even if the command is killed."""
    return subprocess.Popen(  # noqa: S603 - a fixed script
        ["/bin/sh", "-c", _CLEANUP, "cleanup", unit, *paths],
        env={"PATH": os.defpath},
        stdin=subprocess.PIPE,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,  # systemd may have unloaded the unit already
        start_new_session=True,
    )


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
    while _show(unit, "MainPID")["MainPID"] != "0" and time.monotonic() < deadline:
        time.sleep(_POLL_INTERVAL_S)

    properties = _show(unit, "Result", "ExecMainStatus")
    result = properties["Result"]
    status = int(properties["ExecMainStatus"])
    if result in ("signal", "oom-kill") and status == signal.SIGKILL:
        return "the trainer's process was killed, perhaps for lack of memory; raise MemoryMax of p2pfl-trainer"

    if result in ("signal", "core-dump"):
        cause = signal.strsignal(status)
    else:
        cause = f"exit status {status}"
    return f"the trainer's process has ended without a result ({cause}); see journalctl -u {unit}"


def _show(unit: str, *names: str) -> dict[str, str]:
    """Return these properties of a unit, by name. A property that systemd does not print is empty."""
    name_list = ",".join(names)
    output = _systemctl("show", f"--property={name_list}", unit)

    properties = dict.fromkeys(names, "")
    for line in output.splitlines():
        name, _, value = line.partition("=")
        properties[name] = value
    return properties


def _systemctl(*arguments: str) -> str:
    command = ["/bin/systemctl", *arguments]
    try:
        return subprocess.run(command, capture_output=True, text=True, timeout=_TIMEOUT_S, check=True).stdout  # noqa: S603 - fixed arguments
    except subprocess.CalledProcessError as error:
        reason = " ".join(error.stderr.split())
    except (OSError, subprocess.TimeoutExpired) as error:
        reason = str(error)
    raise OperatorError(f"systemd can't run this command as the trainer: {reason}")
