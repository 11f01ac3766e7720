"""A site's verified copies of the files of ``task.files``, which ``study prepare --weights`` installs.

Each set of files has its own directory, so that studies can pin different files under one name.
"""

import hashlib
import os
import shutil
import stat
from collections.abc import Iterable, Sequence
from io import BufferedReader
from pathlib import Path
from typing import NamedTuple

from appliance.common.errors import OperatorError
from appliance.common.ids import Digest
from appliance.common.sizes import RESERVED_BYTES, format_size
from appliance.config.config import Config, find_code_directory
from appliance.config.prepared import INSTALLED_PREPARED_DIR, prepared_directory
from appliance.protocol.bundle import validate_paths
from appliance.protocol.settings import TaskSettings
from appliance.study_setup.pinned_files import format_listing
from appliance.system.files import fsync_directory, state_errors, swap_directories

_WEIGHTS_DIR = "weights"
_STAGING_DIR = ".staging"
_TRAINER_GROUP = "p2pfl-trainer"


class _Original(NamedTuple):
    """A file to install, and the owner of the value of ``--weights`` in which it was found."""

    path: Path
    owner: int


def can_prepare_weights(task: TaskSettings) -> bool:
    """Return whether the trainer gives a task its pinned files. Code that a site has installed opens them itself."""
    return bool(task.files) and (bool(task.bundle) or task.is_built_in)


def weights_directory(task: TaskSettings, prepared: Path) -> Path:
    """Return the directory for a task's pinned files, below a site's ``prepared_directory``. It may not exist."""
    listing = format_listing(dict(sorted(task.files.items())))
    key = hashlib.sha256(listing.encode()).hexdigest()[:32]
    return prepared / _WEIGHTS_DIR / key


def site_code_directory(config: Config, task: TaskSettings) -> Path | None:
    """Return the directory of a task's prepared files if the site has one, and otherwise its ``studies.code``."""
    if can_prepare_weights(task):
        directory = weights_directory(task, prepared_directory(config))
        if os.path.isdir(directory):
            return directory.absolute()
    return find_code_directory(config)


def install_weights(task: TaskSettings, sources: Sequence[Path], prepared: Path) -> bool:
    """Install a task's pinned files, unless an intact copy exists; return whether anything has changed.

    The caller holds the lock of ``prepared``. Raises OperatorError, in which case nothing has changed.

    Args:
        sources: the values of ``--weights``. Without any, only an installed copy is verified.
    """
    if not can_prepare_weights(task):
        if sources and task.files:
            raise OperatorError(
                "--weights: this study's code opens its files itself", remedy="copy them to studies.code"
            )
        if sources:
            raise OperatorError("--weights: this study pins no files", remedy="remove the option")
        return False

    try:
        validate_paths(task.files)  # another member has chosen the names
    except OperatorError as error:
        raise OperatorError(f"task.files: {error}") from None

    target = weights_directory(task, prepared)
    if target.exists():
        damaged = [name for name, digest in task.files.items() if not _has_digest(target / name, digest)]
        if not damaged:
            return False
        if not sources:
            raise OperatorError(
                f"{target / damaged[0]} is damaged", remedy="install the files again, with --weights DIR"
            )
    if not sources:
        return False

    originals = {name: _find_original(name, digest, sources) for name, digest in task.files.items()}
    with state_errors("write", target.parent):
        _install(task, originals, target)
    return True


def remove_unused_weights(tasks: Iterable[TaskSettings], prepared: Path) -> dict[Path, int]:
    """Remove the files that none of these tasks pins, and return the bytes that each removed directory had.

    The caller holds the lock of ``prepared``. Raises OperatorError.
    """
    needed = {weights_directory(task, prepared) for task in tasks if can_prepare_weights(task)}
    parent = prepared / _WEIGHTS_DIR
    staging = parent / _STAGING_DIR
    removed = {}
    with state_errors("remove files in", parent):
        for directory in sorted(parent.glob("*"), key=lambda path: path != staging):
            if directory in needed:
                continue
            removed[directory] = sum(path.lstat().st_size for path in directory.rglob("*") if path.is_file())
            directory.rename(staging)  # an interrupted removal must not leave a part of the files in use
            shutil.rmtree(staging)
    return removed


def _find_original(name: str, digest: Digest, sources: Sequence[Path]) -> _Original:
    """Return the file of ``sources`` that has this digest, trying the end of its name first. Raises OperatorError."""
    path_in_study = Path(name)
    endings = [path_in_study.relative_to(parent) for parent in reversed(path_in_study.parents)]
    candidates: dict[Path, Path] = {}
    renamed: dict[Path, Path] = {}  # such as the model.safetensors that a study knows as resnet18.safetensors
    for source in sources:
        if not os.path.exists(source):
            raise OperatorError(f"--weights: {source} does not exist, or can't be read")
        if source.is_file():
            candidates[source] = source
        for root in (source, *sorted(source.glob("snapshots/*"))):  # a model in Hugging Face's cache
            candidates.update({root / ending: source for ending in endings})
            renamed.update({path: source for path in root.glob("*") if path.suffix == Path(name).suffix})

    for path, source in (candidates | renamed).items():
        owner = source.lstat().st_uid or source.stat().st_uid  # root's own link stands for its target
        if _has_digest(path, digest, owner):
            return _Original(path=path, owner=owner)

    for path in candidates:
        if path.name == path_in_study.name and os.path.islink(path) and not os.path.exists(path):
            raise OperatorError(
                f"--weights: {path} is a broken link", remedy="copy the directory here with cp -RL or rsync -L"
            )
        if path.name == path_in_study.name and os.path.isfile(path):
            raise OperatorError(
                f"--weights: {path} is not the {name} that the study pins ({digest})",
                remedy="get it from the study's author",
            )
    shown = ", ".join(map(str, sources))
    raise OperatorError(
        f"--weights: {name} is not in {shown}", remedy="name the study's NAME.files, or the model's directory"
    )


def _has_digest(path: Path, digest: Digest, owner: int | None = None) -> bool:
    """Return whether a path leads to a regular file with this digest. Raises OperatorError if it can't be read."""
    try:
        if not path.is_file():
            return False
        with _open_file(path, owner) as file:
            return digest == "sha256:" + hashlib.file_digest(file, "sha256").hexdigest()
    except OSError as error:
        raise OperatorError(f"{path} can't be read ({error.strerror})") from None


def _open_file(path: Path, owner: int | None) -> BufferedReader:
    """Open a regular file in a directory that ``owner`` may change at any time. None stands for our own directory.

    Root follows links, of which Hugging Face's snapshots consist, but not to another user's private file.
    """
    fd = os.open(path, os.O_RDONLY | os.O_NONBLOCK | os.O_NOCTTY)
    status = os.fstat(fd)
    if not stat.S_ISREG(status.st_mode):
        os.close(fd)
        raise OperatorError(f"{path} has just changed")

    is_foreign = owner not in (None, status.st_uid) and not status.st_mode & stat.S_IROTH
    if is_foreign and os.geteuid() == 0:
        os.close(fd)
        raise OperatorError(
            f"--weights: {path} is private, and has another owner than its directory", remedy="give it that one"
        )
    return os.fdopen(fd, "rb")


def _install(task: TaskSettings, originals: dict[str, _Original], target: Path) -> None:
    """Copy the files into a directory that only this user can enter, and publish it once the copies are verified."""
    for directory in (target.parent.parent, target.parent):
        if not directory.exists():
            directory.mkdir(parents=True)
            directory.chmod(0o755)  # whatever the umask

    staging = target.with_name(_STAGING_DIR)
    shutil.rmtree(staging, ignore_errors=True)  # of a run that was killed
    size = sum(original.path.stat().st_size for original in originals.values())
    if shutil.disk_usage(target.parent).free < size + RESERVED_BYTES:
        raise OperatorError(
            f"{target.parent} has no room for the pinned files ({format_size(size)})", remedy="free some space"
        )

    staging.mkdir(mode=0o700)
    try:
        for name, original in originals.items():
            _copy(original, staging / name)
            if not _has_digest(staging / name, task.files[name]):
                raise OperatorError(f"--weights: {original.path} has just changed")

        for directory in filter(Path.is_dir, staging.rglob("*")):
            directory.chmod(0o755)
            fsync_directory(directory)
        _grant_access(task, staging)
        fsync_directory(staging)

        if target.exists():
            swap_directories(target, staging)
        else:
            staging.rename(target)
        fsync_directory(target.parent)
    finally:
        shutil.rmtree(staging, ignore_errors=True)


def _grant_access(task: TaskSettings, directory: Path) -> None:
    """Let the trainer read the files, which may be licensed. An analyst needs those of a built-in task to export."""
    if task.is_built_in:
        directory.chmod(0o755)
        return

    if directory.is_relative_to(INSTALLED_PREPARED_DIR):
        try:
            shutil.chown(directory, group=_TRAINER_GROUP)
        except LookupError:
            raise OperatorError(f"this machine has no group {_TRAINER_GROUP}", remedy="install the packages") from None
    directory.chmod(0o750)


def _copy(original: _Original, target: Path) -> None:
    target.parent.mkdir(parents=True, exist_ok=True)
    with _open_file(original.path, original.owner) as source, target.open("xb") as copy:
        shutil.copyfileobj(source, copy)
        copy.flush()
        if os.fstat(source.fileno()).st_mode & stat.S_IXUSR:  # a pinned tool
            target.chmod(0o555)
        else:
            target.chmod(0o444)
        os.fsync(copy)
