"""The part of ``p2pfl-node data check`` that opens the datasets. It reads none of their content."""

import errno
import itertools
import os
import stat
from collections.abc import Iterator
from pathlib import Path
from typing import Any, ClassVar

from appliance.common.data_problems import DataError
from appliance.common.errors import OperatorError
from appliance.common.text_sanitizing import escape_unprintable
from appliance.protocol.settings import Data
from appliance.system.hidden_paths import advise_on_directory, advise_on_label
from appliance.trainer.images.directory import has_image_suffix, list_images
from appliance.trainer_jobs.job import Caller, Job

_MAX_FILES = 1000
"""The number of files that are tried in one directory tree."""


class AccessJob(Job[list[str]], frozen=True):
    """Returns what the trainer can't open. It has no ``inputs``, because mounting them would make them readable."""

    result_type: ClassVar[Any] = list[str]

    datasets: dict[str, Data]

    @property
    def code(self) -> None:
        return None

    @property
    def is_read_only(self) -> bool:
        return True

    def run(self, _caller: Caller) -> list[str]:
        problems = []
        for name, data in self.datasets.items():
            for path in (*data.paths, *data.link_targets):
                try:
                    _open(path)
                    if path in data.paths and path.is_dir():
                        _open_files(path, data)
                except OSError as error:
                    problems.append(_describe(name, Path(error.filename), error.strerror or "", error.errno))
                except DataError as error:
                    problems.append(_describe(name, path, str(error), error.os_errno))
        return problems


def _describe(name: str, path: Path, reason: str, number: int | None) -> str:
    if remedy := advise_on_directory(path):
        remedies = [remedy]
    elif number == errno.EACCES:
        remedies = ["let the trainer's user read it, and enter the directories above it", advise_on_label(path)]
    else:
        remedies = ["correct the path, or put the data there"]

    clauses = [f"data.{name}: the trainer can't open {path} ({reason})", *remedies]
    return escape_unprintable("; ".join(filter(None, clauses)))


def _open(path: Path) -> None:
    mode = path.stat().st_mode
    if stat.S_ISREG(mode) or stat.S_ISDIR(mode):  # a socket can't be opened, and a pipe would block
        os.close(os.open(path, os.O_RDONLY))


def _open_files(directory: Path, data: Data) -> None:
    """Open the files that the trainer will need. Raises OSError or DataError."""
    if data.source == "mnist":
        for name in ("train-images-idx3", "train-labels-idx1", "t10k-images-idx3", "t10k-labels-idx1"):
            _open(directory / "MNIST/raw" / f"{name}-ubyte")
        return

    if data.source == "images":
        files = _sample_images(directory)
        if not data.labels:
            for file in files:
                _open(file)
            return
    else:
        files = list(itertools.islice(_walk(directory), _MAX_FILES))

    # A table or a study's code selects the files, and may not need those that are closed.
    errors = []
    for file in files:
        try:
            _open(file)
        except OSError as error:
            errors.append(error)
        else:
            return
    if errors:
        raise errors[0]


def _sample_images(directory: Path) -> list[Path]:
    try:
        names = list_images(directory, needs_classes=False).files
    except DataError:
        raise
    except OperatorError:  # it has no images yet
        return []
    images = [name for name in names if has_image_suffix(name)]
    return [directory / name for name in images[:: len(images) // _MAX_FILES + 1]]


def _walk(directory: Path) -> Iterator[Path]:
    """Yield the visible files below a directory, and the subdirectories that can't be listed."""
    closed: list[OSError] = []
    for parent, directories, files in os.walk(directory, onerror=closed.append):
        directories[:] = [name for name in directories if not name.startswith(".") and name != "lost+found"]
        yield from (Path(parent, name) for name in files if not name.startswith("."))
    yield from (Path(error.filename) for error in closed)
