"""Provides the files that root gives to a command inside the trainer's sandbox, under their own paths.

What the trainer can't read is copied, and the copy is mounted over the highest directory that it can't enter. The job
therefore sees nothing else of that directory, and no permission changes.
"""

import contextlib
import os
import pwd
import shutil
import stat
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import click

from appliance.cli.jobs.job import Inputs
from appliance.cli.jobs.trainer_links import resolve_trusted
from appliance.cli.shared.disclosure import format_warning
from appliance.common.errors import OperatorError
from appliance.common.text_sanitizing import escape_unprintable
from appliance.site.client import INSTALLED
from appliance.system.files import require_space, state_errors
from appliance.system.hidden_paths import HIDDEN_DIRECTORIES, KEY_DIRECTORIES

_SELINUX_LABEL = b"system_u:object_r:p2pfl_trainer_data_t:s0"


class Mount(NamedTuple):
    source: Path
    target: Path


class InputMounts:
    """Prepares the mounts of one job. Raises OperatorError."""

    def __init__(self, user: pwd.struct_passwd, copies: Path) -> None:
        """``copies`` is an empty directory that only root can enter."""
        self._user = user
        self._copies = copies
        self._mounts: set[Mount] = set()

    def provide(self, inputs: Inputs, working_dir: Path) -> list[Mount]:
        with contextlib.suppress(OSError):  # without SELinux, or without the policy module
            os.setxattr(self._copies, "security.selinux", _SELINUX_LABEL)

        with state_errors("copy the command's files to", self._copies):
            if (place := self._replace(working_dir)) is not None:
                self._make_directory(self._copy_of(place))
            for path in filter(os.path.exists, inputs.paths):  # the job reports a missing one
                self._provide_path(path, is_code=False)
            if inputs.code_dir is not None and inputs.code_dir.is_dir():
                self._provide_path(inputs.code_dir, is_code=True)
            if inputs.python is not None:
                self._provide_python(inputs.python)
        return sorted(self._mounts, key=lambda mount: mount.target)

    def _provide_path(self, path: Path, *, is_code: bool) -> None:
        path = Path(os.path.abspath(path))
        if path in HIDDEN_DIRECTORIES:
            for child in _children(path, is_code=is_code):
                self._provide_path(child, is_code=is_code)
            return

        place = self._replace(path)
        if place is None and not self._can_read_all(path):
            place = path.resolve()
            self._mounts.add(Mount(source=self._copy_of(place), target=place))
        if place is not None:
            self._copy(path, self._copy_of(place), is_code=is_code)

    def _provide_python(self, python: Path) -> None:
        """Mount a virtual environment and its base installation, which are too large to copy."""
        for prefix in {python.parent.parent, python.resolve().parent.parent}:
            if not any(prefix.glob("lib*/python3*")):
                continue
            if (place := self._replace(prefix)) is not None:
                self._make_directory(self._copy_of(place))
                self._mounts.discard(Mount(source=self._copy_of(place), target=place))
                self._mounts.add(Mount(source=resolve_trusted(prefix, self._user), target=place))

    def _replace(self, path: Path) -> Path | None:
        """Mount a copy over the first part of a path that the trainer can't reach.

        Returns the path without the links before that part, or None if the trainer can reach all of it.
        """
        for part in (*reversed(path.parents), path):
            is_hidden = part.parent in HIDDEN_DIRECTORIES
            if part.is_symlink() and not is_hidden:
                target = part.parent / part.readlink() / path.relative_to(part)
                return self._replace(Path(os.path.normpath(target)))
            if part in HIDDEN_DIRECTORIES:
                continue
            if is_hidden or (part.is_dir() and self._as_trainer("test", "-x", part).returncode):
                self._mounts.add(Mount(source=self._copy_of(part), target=part))
                return path
        return None

    def _can_read_all(self, path: Path) -> bool:
        found = self._as_trainer("find", "-L", path, "!", "-readable", "!", "-type", "l", "-print", "-quit")
        if found.returncode or found.stdout:
            return False
        targets = (each.resolve() for each in path.rglob("*") if each.is_symlink())
        return not any(target.is_relative_to(hidden) for target in targets for hidden in HIDDEN_DIRECTORIES)

    def _as_trainer(self, *command: str | Path) -> subprocess.CompletedProcess[bytes]:
        """Let the kernel decide about permissions, which include ACLs."""
        user = self._user
        return subprocess.run(  # noqa: S603 - fixed programs, and absolute paths
            command,
            user=user.pw_uid,
            group=user.pw_gid,
            extra_groups=os.getgrouplist(user.pw_name, user.pw_gid),
            cwd="/",
            env={"PATH": os.defpath},
            stdin=subprocess.DEVNULL,
            capture_output=True,
            start_new_session=True,
            check=False,
        )

    def _copy_of(self, path: Path) -> Path:
        return self._copies / path.relative_to("/")

    def _make_directory(self, path: Path) -> None:
        if not path.is_dir():
            self._make_directory(path.parent)
            path.mkdir()
            path.chmod(0o755)

    def _copy(self, path: Path, copy: Path, *, is_code: bool) -> None:
        self._make_directory(copy.parent)
        source = resolve_trusted(path, self._user)
        if any(source.is_relative_to(directory) for directory in (*KEY_DIRECTORIES, INSTALLED)):
            raise OperatorError(f"{path} is among this machine's keys or the node's state; the trainer may not read it")

        if not source.is_dir():
            self._copy_file(source, copy)
            return
        if path.is_symlink() and any(source.samefile(parent) for parent in path.parents):
            raise OperatorError(f"{path} is a link to a directory that contains it; remove the link")
        self._make_directory(copy)
        for child in _children(path, is_code=is_code):
            self._copy(child, copy / child.name, is_code=is_code)

    def _copy_file(self, source: Path, copy: Path) -> None:
        if copy.exists():
            return
        with open(os.open(source, os.O_RDONLY | os.O_NONBLOCK), "rb") as file:
            status = os.fstat(file.fileno())
            # The trainer may have replaced a part of the path by a link since it was resolved.
            is_same = Path(f"/proc/self/fd/{file.fileno()}").readlink() == source
            if not (is_same and stat.S_ISREG(status.st_mode)):
                raise OperatorError(f"{source} is not a regular file; save its content in one")
            require_space(self._copies, status.st_size)
            with copy.open("wb") as target:
                shutil.copyfileobj(file, target)
        copy.chmod(0o555 if status.st_mode & stat.S_IXUSR else 0o444)


def _children(directory: Path, *, is_code: bool) -> Iterator[Path]:
    """Yield a directory's entries. A directory of code may be root's home, so its private files stay outside."""
    private = []
    for path in sorted(directory.iterdir()):
        if not (path.is_file() or path.is_dir()):
            continue
        if not is_code or path.suffix == ".py":
            yield path
        elif path.name.startswith(".") or path.name == "__pycache__" or (path / "pyvenv.cfg").exists():
            continue
        elif path.stat().st_mode & stat.S_IROTH or any(path.glob("*.py")):
            yield path
        else:
            private.append(path.name)

    if private:
        names = ", ".join(private[:5])
        text = f"the code can't open the private files of {directory}, such as {names}. If it needs one: chmod -R a+rX"
        click.echo(format_warning(escape_unprintable(text)), err=True)
