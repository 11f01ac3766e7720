"""A transient copy of the trainer's systemd unit, with the site's drop-ins. It needs root.

The copy is a unit file below /run. ``systemd-run`` would reject the settings that an older systemd ignores in a file,
and would not expand their specifiers.
"""

import os
import pwd
import secrets
import subprocess
from pathlib import Path

from appliance.common.errors import OperatorError
from appliance.system.files import state_errors
from appliance.trainer.confinement.unit_messages import LAUNCHER_SOCKET

PACKAGED_UNIT = Path("/usr/lib/systemd/system/p2pfl-trainer.service")
RUNTIME_UNITS = Path("/run/systemd/system")
_TIMEOUT_S = 60.0
_RESETS = f"""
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
InaccessiblePaths=-{os.path.dirname(LAUNCHER_SOCKET)}
"""
_MANAGED_DIRECTORIES = {"StateDirectory": "/var/lib", "CacheDirectory": "/var/cache", "LogsDirectory": "/var/log"}
_CLEANUP = """
trap '' HUP INT TERM
read -r nothing
unit=$1
shift
systemctl stop "$unit"
systemctl reset-failed "$unit"
rm -rf -- "$@"
"""


class TransientUnit:
    """One copy. Methods raise OperatorError.

    Attributes:
        sockets, copies: directories for the unit's sockets, and for the files that are mounted in it.
    """

    def __init__(self) -> None:
        self._stem = f"p2pfl-job-{secrets.token_hex(6)}"
        self.name = f"{self._stem}.service"
        self.sockets = Path("/run/systemd", self._stem)  # SELinux lets systemd open sockets only in its own directory
        self.copies = Path("/var/cache", self._stem)  # /run is in memory
        self._file = RUNTIME_UNITS / self.name

    def cleaning_up(self) -> subprocess.Popen[bytes]:
        """Return a context manager at whose end the unit is stopped and its files are removed."""
        return _cleanup_process(self.name, self._file, self.sockets, self.copies)

    def start(self, overrides: str) -> None:
        """Start the unit. ``overrides`` must have its ``ExecStart=``."""
        with state_errors("write", self._file):
            self._file.write_text(_trainer_settings() + _RESETS + overrides)
            self._file.chmod(0o644)  # otherwise systemd logs a warning
        _systemctl("start", self.name)

    def own_group_settings(self, user: pwd.struct_passwd) -> str:
        """Return the settings that give the unit a primary group that no other process has.

        Otherwise its code could open what is hidden through /proc/PID/root of another process of the trainer's user.
        """
        properties = show(PACKAGED_UNIT.name, "Group", "Environment", *_MANAGED_DIRECTORIES)
        lines = [
            "DynamicUser=yes",  # the user exists, so systemd allocates only the group
            f"Group={self._stem}",
            f"SupplementaryGroups={properties['Group'] or user.pw_gid}",
            f"ReadWritePaths=-{user.pw_dir}",
        ]
        has_home = any(item.strip('"').startswith("HOME=") for item in properties["Environment"].split())
        if not has_home:  # systemd sets it only for a unit without DynamicUser=
            lines.append(f"Environment=HOME={user.pw_dir}")

        for setting, parent in _MANAGED_DIRECTORIES.items():
            lines.append(f"{setting}=")  # DynamicUser= would move these directories
            lines += [f"ReadWritePaths=-{parent}/{name}" for name in properties[setting].split()]
        return "\n".join([*lines, ""])

    def read_main_pid(self) -> int:
        return int(show(self.name, "MainPID")["MainPID"])

    def kill(self) -> None:
        _systemctl("kill", "--signal=KILL", self.name)


def _trainer_settings() -> str:
    """Return the ``[Service]`` sections of the trainer's unit and its drop-ins."""
    properties = show(PACKAGED_UNIT.name, "LoadState", "FragmentPath", "DropInPaths")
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


def quote_path(path: Path) -> str:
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


def show(unit: str, *names: str) -> dict[str, str]:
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
