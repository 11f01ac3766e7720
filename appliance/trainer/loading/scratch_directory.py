"""The temporary directory of one run of a bundle. What the code writes beside its files goes to its workspace.

A manifest shows that the trainer has created the directory, and lists what it has unpacked. A lock on the manifest
shows that the directory is in use, because several task processes may share one state directory.
The code can rewrite the manifest, so a link beside the directory confirms its workspace.
"""

import contextlib
import fcntl
import hashlib
import logging
import os
import shutil
import tempfile
from collections.abc import Collection, Iterator
from pathlib import Path

import msgspec
from msgspec import Struct

from appliance.common.errors import OperatorError
from appliance.protocol.bundle import Bundle
from appliance.protocol.settings import TaskSettings
from appliance.protocol.study import Study
from appliance.system.files import state_errors, write_fully
from appliance.trainer.loading.bundle_folder import unpack
from appliance.trainer.loading.working_copies import (
    add_working_copies,
    remove_working_copies,
    replace_links,
    select_working_copies,
    stat_fingerprint,
)
from appliance.trainer.loading.workspace import WORKSPACES_DIR, add_file, add_link, make_directories, workspace_path

SCRATCH_DIR = "unpacked-bundles"
"""Holds the scratch directories, in the trainer's state directory."""
_TEMPORARY_DIR = ".p2pfl-node"
_MANIFEST_FILE = ".p2pfl-node.json"
_TASK_PREFIX = "task-"

log = logging.getLogger(__name__)


class _Manifest(Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """What the trainer has unpacked into a scratch directory, and where the code's output belongs.

    Attributes:
        code, workspace: relative to the scratch directory, because the state directory may be moved.
        files: the fingerprint of each unpacked file, by its path in ``code``.
        working_copies: the files of ``code`` that the workspace has while the code runs.
    """

    code: str
    workspace: str
    files: dict[str, str]
    working_copies: list[str] = []


# Created at import time, because msgspec crashes if two threads use a type for the first time concurrently.
_manifest_decoder = msgspec.json.Decoder(_Manifest)


class ScratchDirectory:
    """A new directory below ``parent``, until ``close`` or ``remove_abandoned``. Raises OperatorError.

    Attributes:
        code: the subdirectory with the bundle's files.
        temporary: the subdirectory for files that are not output.
    """

    def __init__(self, bundle: Bundle, task: TaskSettings, code_dir: Path | None, parent: Path) -> None:
        self._manifest: _Manifest | None = None
        self._pinned = task.files
        self._working_copies = select_working_copies(task, bundle)
        with state_errors("write", parent):
            parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            self.path = Path(tempfile.mkdtemp(prefix="run-", dir=parent)).resolve()
            self._manifest_file = (self.path / _MANIFEST_FILE).open("xb", buffering=0)
            fcntl.flock(self._manifest_file, fcntl.LOCK_EX)
            self.temporary = self.path / _TEMPORARY_DIR
            self.temporary.mkdir()

        try:
            self.code = unpack(bundle, task, code_dir, self.path)
        except OperatorError:
            self.close()
            raise

    def set_workspace(self, workspace: Path, reserved: Collection[str] = (), pinned_copy: Path | None = None) -> None:
        """Record where the output belongs, and give a program its pinned files. Call this once, before it runs.

        Args:
            reserved: the names of the dataset's links, which take the place of the bundle's files.
            pinned_copy: the directory that keeps the study's copy of the pinned files; None keeps it only for this run.
        """
        copies = [name for name in self._working_copies if not any(map(Path(name).is_relative_to, reserved))]
        with state_errors("write", self.path):
            pinned = {name: digest for name, digest in self._pinned.items() if name in copies}
            replace_links(pinned, self.code, pinned_copy or self.temporary / "pinned")

            relative_workspace = os.path.relpath(workspace.resolve(), self.path)
            names = [str(path.relative_to(self.code)) for path in _walk(self.code)]
            files = {name: _fingerprint(self.code, name, copies) for name in names}
            self._manifest = _Manifest(
                code=self.code.name, workspace=relative_workspace, files=files, working_copies=copies
            )

            _seal_path(self.path).symlink_to(relative_workspace)
            write_fully(self._manifest_file.fileno(), msgspec.json.encode(self._manifest))
            os.fsync(self._manifest_file)

        with state_errors("write", workspace):
            add_working_copies(copies, self.code, workspace)

    def save_output(self) -> bool:
        """Add the new and the changed files to the workspace; return whether that succeeded. A failure is logged.

        A program must have ended, because its working copies are removed.
        """
        if self._manifest is None:
            return True
        return _save_output(self.path, self._manifest)

    def close(self) -> None:
        """Save the output, and then remove the directory. The code must have ended."""
        if self._manifest_file.closed:
            return
        with self._manifest_file:
            is_saved = self.save_output()
            if is_saved:
                _remove(self.path)


def task_scratch_parent(trainer_dir: Path, study: Study) -> Path:
    """Return the directory for a task's scratch directories, which its process creates after it has been confined."""
    return trainer_dir.absolute() / SCRATCH_DIR / f"{_TASK_PREFIX}{workspace_path(trainer_dir, study).name}"


def package_links_path(trainer_dir: Path) -> Path:
    """Return the directory through which a task's interpreter imports this project's packages."""
    return trainer_dir.absolute() / SCRATCH_DIR / "lib"


def _find_manifests(parent: Path) -> list[Path]:
    pattern = f"run-*/{_MANIFEST_FILE}"
    paths = [*parent.glob(pattern), *parent.glob(f"{_TASK_PREFIX}*/{pattern}")]
    return [path for path in paths if not path.parent.is_symlink()]


def copy_working_files(code: Path, directory: Path) -> None:
    """Give another working directory the copies that a running program's workspace got. Raises OperatorError."""
    with state_errors("write", directory):
        manifest = _manifest_decoder.decode((code.parent / _MANIFEST_FILE).read_bytes())
        add_working_copies(manifest.working_copies, code, directory)


def remove_abandoned(parent: Path) -> None:
    """Close the scratch directories whose processes have exited. Everything else in ``parent`` stays."""
    for path in _find_manifests(parent.resolve()):
        try:
            with path.open("r+b") as file:
                fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
                manifest = _manifest_decoder.decode(file.read())
                is_saved = _is_genuine(path.parent, manifest) and _save_output(path.parent, manifest)
                if is_saved:
                    _remove(path.parent)
        except (OSError, msgspec.MsgspecError, UnicodeDecodeError) as error:
            log.debug("%s is in use, or has no valid manifest: %s", path.parent, error)


def _seal_path(scratch: Path) -> Path:
    return scratch.with_name(f".{scratch.name}")


def _is_genuine(scratch: Path, manifest: _Manifest) -> bool:
    """Return whether a manifest names only its own code and workspace. The trainer could reach any other."""
    if Path(manifest.code).name != manifest.code or manifest.code == "..":
        return False
    if scratch.parent.name.startswith(_TASK_PREFIX):  # a task can write beside its directory too
        name = scratch.parent.name.removeprefix(_TASK_PREFIX)
        return (scratch / manifest.workspace).resolve() == (scratch.parents[2] / WORKSPACES_DIR / name).resolve()

    seal = _seal_path(scratch)
    return not seal.is_symlink() or os.readlink(seal) == manifest.workspace  # releases up to 0.8 made none


def _remove(scratch: Path) -> None:
    shutil.rmtree(scratch, ignore_errors=True)
    with contextlib.suppress(OSError):
        _seal_path(scratch).unlink()


def is_workspace_in_use(parent: Path, workspace: Path) -> bool:
    """Return whether code from a scratch directory in ``parent`` runs in this workspace, or below it."""
    for path in _find_manifests(parent):
        with contextlib.suppress(OSError, msgspec.MsgspecError, UnicodeDecodeError):
            fd = os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK)  # the caller may be root
            with os.fdopen(fd, "rb") as file:
                if not _is_locked(fd):
                    continue
                manifest = _manifest_decoder.decode(file.read() or b"")
            if (path.parent / manifest.workspace).resolve().is_relative_to(workspace.resolve()):
                return True
    return False


def _is_locked(fd: int) -> bool:
    try:
        fcntl.flock(fd, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except BlockingIOError:
        return True
    return False


def _save_output(scratch: Path, manifest: _Manifest) -> bool:
    """Add a scratch directory's new and changed files to its workspace; return whether that succeeded."""
    workspace = (scratch / manifest.workspace).resolve()
    remove_working_copies(manifest.working_copies, manifest.files, workspace)  # the output may need their names

    count = 0
    try:
        for name, path in _find_output(scratch, manifest):
            if path.is_symlink():
                target = _save_link_target(path, scratch / manifest.code, workspace)
                add_link(workspace, name, target)
            else:
                add_file(workspace, name, path)
            count += 1
    except OSError as error:
        log.warning("can't save the code's output in %s, so it stays in %s: %s", workspace, scratch, error)
        return False

    if count:
        log.info("the files that the code wrote beside its own (%d) are in %s", count, workspace)
    return True


def _save_link_target(link: Path, code: Path, workspace: Path) -> Path:
    """Return a lasting path for a link's target. A target inside the scratch directory is added to the workspace."""
    target = Path(os.path.realpath(link))
    root = code if target.is_relative_to(code) else code.parent
    if not target.is_relative_to(root):
        return target

    name = target.relative_to(root)
    if target.is_file():
        return add_file(workspace, name, target)
    if target.is_dir():
        return make_directories(workspace, name)
    return workspace / name


def _find_output(scratch: Path, manifest: _Manifest) -> Iterator[tuple[Path, Path]]:
    """Yield (relative path in the workspace, current path) for each new or changed file."""
    code = scratch / manifest.code
    for path in _walk(code):
        name = path.relative_to(code)
        unpacked = manifest.files.get(str(name))
        if unpacked is None or unpacked != _fingerprint(code, str(name), manifest.working_copies):
            yield name, path

    # Code from a directory such as src/ often writes to ../results.
    for path in _walk(scratch, exclude=(manifest.code, _TEMPORARY_DIR, _MANIFEST_FILE)):
        yield path.relative_to(scratch), path


def _walk(directory: Path, exclude: Collection[str] = ()) -> Iterator[Path]:
    """Yield the files and symbolic links, except bytecode. Unlike ``rglob``, it raises if it can't read a directory."""
    if not directory.exists() or directory.is_symlink():
        return
    for path in sorted(directory.iterdir()):
        if path.name in exclude or path.match("__pycache__/*.pyc"):
            continue
        if path.is_symlink() or path.is_file():
            yield path
        elif path.is_dir():
            yield from _walk(path)


def _fingerprint(code: Path, name: str, working_copies: Collection[str]) -> str:
    path = code / name
    if name in working_copies:
        return stat_fingerprint(path)
    if path.is_symlink():
        return f"link:{path.readlink()}"
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()
