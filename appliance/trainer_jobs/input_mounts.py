"""Provides the files that root gives to a command inside the trainer's sandbox, under their own paths.

What the trainer can't read is copied, and the copy is mounted over the highest directory that it can't enter. The job
therefore sees nothing else of that directory, and no permission changes.
"""

import itertools
import os
import pwd
import shutil
import stat
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from appliance.common.errors import OperatorError
from appliance.common.text_sanitizing import escape_unprintable
from appliance.common.wrapping import format_warning
from appliance.site.client import INSTALLED_STATE_DIR
from appliance.system import selinux
from appliance.system.files import require_space
from appliance.system.hidden_paths import HOME_DIRECTORIES, KEY_DIRECTORIES, TEMPORARY_DIRECTORIES
from appliance.trainer_jobs.job import Inputs
from appliance.trainer_jobs.trainer_links import resolve_trusted

MAX_NEIGHBOURS = 200
_MAX_LISTED_NAMES = 5


class Mount(NamedTuple):
    source: Path
    target: Path


class InputMounts:
    """Prepares the mounts of one job. Raises OperatorError and OSError."""

    def __init__(self, user: pwd.struct_passwd, copies: Path, *, hides_homes: bool) -> None:
        """``copies`` is an empty directory that only root can enter."""
        self._user = user
        self._copies = copies
        self._homes = HOME_DIRECTORIES if hides_homes else ()
        self._hidden = (*self._homes, *TEMPORARY_DIRECTORIES)
        self._mounts: dict[Path, Path] = {}
        """The sources, by target."""

    def provide(self, inputs: Inputs, working_dir: Path, *, with_neighbours: bool) -> list[Mount]:
        """Return the mounts with which a job can read its inputs, sorted by target.

        Args:
            with_neighbours: also provide the public files beside the inputs, and in the working directory.
        """
        selinux.label_as_data(self._copies)
        for home in filter(Path.is_dir, self._homes):
            self._make_directory(self._path_of_copy(home))
            self._mounts[home] = self._path_of_copy(home)

        existing = [path for path in inputs.paths if os.path.exists(path)]  # the job reports a missing path
        for path in existing:
            is_descriptor = path.is_relative_to("/dev/fd") or path == Path("/dev/stdin")
            if not _is_file_or_directory(path) or is_descriptor:
                raise OperatorError(f"{path} is not a regular file; save its content in one")
        paths = [self._normalize(path) for path in existing]

        self._provide_empty(working_dir)
        for path in paths:
            self._provide_path(path, is_code=False)
        if inputs.code_dir is not None and inputs.code_dir.is_dir():
            self._provide_path(self._normalize(inputs.code_dir), is_code=True)
        for python in filter(None, (inputs.python, *inputs.site_pythons)):
            self._provide_python(self._normalize(python))

        if with_neighbours:
            parents = [path.parent for path in paths]
            for directory in {working_dir, *parents}:
                self._provide_public_entries(directory)

        return [Mount(source=self._mounts[target], target=target) for target in sorted(self._mounts)]

    def _normalize(self, path: Path) -> Path:
        """Return a path as an absolute path without "..", and provide each directory that a ".." leaves."""
        for part in (path.absolute(), *path.absolute().parents):
            if part.name != "..":
                continue
            passed = Path(os.path.normpath(part.parent))
            if passed.is_symlink():
                raise OperatorError(f"{path} has .. after a link", remedy=f"give it as {path.resolve()}")
            self._provide_empty(passed)
        return Path(os.path.abspath(path))

    def _provide_empty(self, directory: Path) -> None:
        target_path = self._cover_unreachable(directory)
        if target_path is not None:
            self._make_directory(self._path_of_copy(target_path))

    def _provide_public_entries(self, directory: Path) -> None:
        if directory not in self._hidden:
            replaced = self._cover_unreachable(directory)
            if replaced is None:
                return  # the trainer can reach the directory itself

        entries = (path for path in sorted(directory.iterdir()) if self._is_public(path))
        for path in itertools.islice(entries, MAX_NEIGHBOURS):
            target_path = self._cover_unreachable(path)
            if target_path is not None and not self._path_of_copy(target_path).exists():
                self._mount_original(path, target_path)

    def _is_public(self, path: Path) -> bool:
        """Return whether a path is a visible file or directory that all users can read, and not the trainer's own."""
        if path.name.startswith(".") or not path.name.isprintable():
            return False
        if not _is_file_or_directory(path):
            return False
        if path.lstat().st_uid == self._user.pw_uid:
            return False
        return _is_world_readable(path)

    def _mount_original(self, path: Path, target_path: Path) -> None:
        """Provide a path without a copy, so that its own permissions apply."""
        mount_point = self._path_of_copy(target_path)
        if path.is_dir():
            self._make_directory(mount_point)
        else:
            self._make_directory(mount_point.parent)
            mount_point.touch()
        self._mounts[target_path] = resolve_trusted(path, self._user)

    def _provide_path(self, path: Path, *, is_code: bool) -> None:
        if path in self._hidden:
            for child in _children(path, is_code=is_code):
                self._provide_path(child, is_code=is_code)
            return

        target_path = self._cover_unreachable(path)
        if target_path is None and not self._can_read_all(path):
            target_path = path.resolve()
            self._mounts[target_path] = self._path_of_copy(target_path)
        if target_path is not None:
            self._copy(path, self._path_of_copy(target_path), is_code=is_code)

    def _provide_python(self, python: Path) -> None:
        """Mount a virtual environment and its base installation, which are too large to copy."""
        environment = python.parent.parent
        base_installation = python.resolve().parent.parent
        for prefix in {environment, base_installation}:
            if not any(prefix.glob("lib*/python3*")):
                continue
            target_path = self._cover_unreachable(prefix)
            if target_path is None:
                continue

            if not prefix.stat().st_mode & stat.S_IXOTH:
                raise OperatorError(
                    "--python: the trainer's user can't read it", remedy="run", command=["chmod", "-R", "a+rX", prefix]
                )
            self._mount_original(prefix, target_path)

    def _cover_unreachable(self, path: Path) -> Path | None:
        """Mount a copy over the first part of a path that the trainer can't reach.

        Returns the path without the links before that part, or None if the trainer can reach all of it.
        """
        for part in (*reversed(path.parents), path):
            is_hidden = part.parent in self._hidden
            if part.is_symlink() and not is_hidden:
                target = part.parent / part.readlink() / path.relative_to(part)
                return self._cover_unreachable(Path(os.path.normpath(target)))

            if part in self._hidden:
                continue
            if is_hidden or self._is_closed_directory(part):
                self._mounts.setdefault(part, self._path_of_copy(part))
                return path
        return None

    def _is_closed_directory(self, path: Path) -> bool:
        """Return whether a path is a directory that the trainer's user can't enter."""
        if not path.is_dir():
            return False
        return self._as_trainer("test", "-x", path).returncode != 0

    def _can_read_all(self, path: Path) -> bool:
        """Return whether the trainer can read everything below a path, and no link leads into a hidden directory."""
        unreadable = self._as_trainer("find", "-L", path, "!", "-readable", "!", "-type", "l", "-print", "-quit")
        if unreadable.returncode != 0 or unreadable.stdout:
            return False

        if selinux.is_enforcing():
            entries = itertools.chain([path], path.rglob("*"))
            if not all(map(selinux.has_readable_label, entries)):
                return False

        for entry in path.rglob("*"):
            if entry.is_symlink():
                target = entry.resolve()
                if any(target.is_relative_to(hidden) for hidden in self._hidden):
                    return False
        return True

    def _as_trainer(self, *command: str | Path) -> subprocess.CompletedProcess[bytes]:
        """Run a command as the trainer's user, so that the kernel decides about permissions, which include ACLs."""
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

    def _path_of_copy(self, path: Path) -> Path:
        return self._copies / path.relative_to("/")

    def _make_directory(self, path: Path) -> None:
        if not path.is_dir():
            self._make_directory(path.parent)
            path.mkdir()
            path.chmod(0o755)

    def _copy(self, path: Path, copy: Path, *, is_code: bool) -> None:
        self._make_directory(copy.parent)
        source = resolve_trusted(path, self._user)
        if any(source.is_relative_to(directory) for directory in (*KEY_DIRECTORIES, INSTALLED_STATE_DIR)):
            raise OperatorError(f"{path} is among this machine's keys or the node's state; the trainer may not read it")

        if not source.is_dir():
            self._copy_file(source, copy)
            return

        if path.is_symlink() and any(source.samefile(parent) for parent in path.parents):
            raise OperatorError(f"{path} is a link to a directory that contains it", remedy="remove the link")
        self._make_directory(copy)
        for child in _children(path, is_code=is_code):
            self._copy(child, copy / child.name, is_code=is_code)

    def _copy_file(self, source: Path, copy: Path) -> None:
        if copy.exists():
            return

        descriptor = os.open(source, os.O_RDONLY | os.O_NONBLOCK)
        with open(descriptor, "rb") as file:
            status = os.fstat(file.fileno())
            # The trainer may have replaced a part of the path by a link since it was resolved.
            opened_path = Path(f"/proc/self/fd/{file.fileno()}").readlink()
            if opened_path != source or not stat.S_ISREG(status.st_mode):
                raise OperatorError(f"{source} is not a regular file; save its content in one")

            require_space(self._copies, status.st_size)
            with copy.open("wb") as target:
                shutil.copyfileobj(file, target)

        is_executable = bool(status.st_mode & stat.S_IXUSR)
        mode = 0o555 if is_executable else 0o444
        copy.chmod(mode)


def _is_file_or_directory(path: Path) -> bool:
    return path.is_file() or path.is_dir()


def _is_world_readable(path: Path) -> bool:
    return bool(path.stat().st_mode & stat.S_IROTH)


def _is_ignored_in_code(path: Path) -> bool:
    """Return whether a path is a dotfile, a bytecode cache or a virtual environment."""
    if path.name.startswith(".") or path.name == "__pycache__":
        return True
    return (path / "pyvenv.cfg").exists()


def _children(directory: Path, *, is_code: bool) -> Iterator[Path]:
    """Yield a directory's entries. A directory of code may be root's home, so its private files stay outside."""
    private = []
    for path in sorted(directory.iterdir()):
        if not _is_file_or_directory(path):
            continue
        if not is_code or path.suffix == ".py":
            yield path
        elif _is_ignored_in_code(path):
            continue
        elif _is_world_readable(path) or any(path.glob("*.py")):
            yield path
        else:
            private.append(path.name)

    if private:
        names = ", ".join(private[:_MAX_LISTED_NAMES])
        text = f"the code can't open the private files of {directory}, such as {names}. If it needs one: chmod -R a+rX"
        warning = format_warning(escape_unprintable(text))
        sys.stderr.write(f"{warning}\n")
