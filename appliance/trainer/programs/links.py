"""Creates a dataset's ``links`` in a working directory. It needs only the standard library."""

import contextlib
import json
import os
from collections.abc import Mapping
from pathlib import Path

from appliance.common.errors import OperatorError

LINKS_FILE = ".p2pfl-node-links"
"""Lists the links that ``create_links`` has made in a directory. All other entries are the program's own."""


def find_missing_targets(links: Mapping[str, str | Path]) -> list[str]:
    """Return a message for each link whose target this process can't reach."""
    problems = []
    for name, target in links.items():
        try:
            os.stat(target)
        except OSError as error:
            problems.append(f"the dataset's link {name} points to {target} ({error.strerror})")
    return problems


def create_links(directory: Path, links: Mapping[str, str | Path]) -> None:
    """Give a directory these links, and remove those of an earlier call. Raises OperatorError.

    No link is followed, and no file of the program is replaced.
    """
    if problems := find_missing_targets(links):
        raise OperatorError("; ".join(problems))

    wanted = {name: str(target) for name, target in links.items()}
    former = _read_record(directory)
    try:
        remove_former_links(directory, links)
        if wanted != former:
            _write_record(directory, wanted)
        for name, target in wanted.items():
            if not _is_link(directory, name, target):
                _create_link(directory, name, target)
    except OSError as error:
        raise OperatorError(f"the dataset's links can't be created in {directory} ({error.strerror})") from None


def remove_former_links(directory: Path, links: Mapping[str, str | Path]) -> None:
    """Remove the links that ``create_links`` has made, unless they are among ``links``. Raises OSError."""
    for name, target in _read_record(directory).items():
        is_wanted = name in links and str(links[name]) == target
        if not is_wanted and _is_link(directory, name, target):
            (directory / name).unlink(missing_ok=True)


def _read_record(directory: Path) -> dict[str, str]:
    try:
        content = json.loads((directory / LINKS_FILE).read_bytes())
        return {name: str(target) for name, target in content.items()}
    except (OSError, ValueError, AttributeError):  # without a record, every entry counts as the program's own
        return {}


def _write_record(directory: Path, links: dict[str, str]) -> None:
    staging = directory / f"{LINKS_FILE}.{os.getpid()}"
    staging.write_text(json.dumps(links))
    staging.replace(directory / LINKS_FILE)


def _is_link(directory: Path, name: str, target: str) -> bool:
    """Return whether the entry is a link to ``target``, and lies in the directory itself rather than behind a link."""
    path = directory / name
    is_inside = path.parent.resolve() == (directory.resolve() / name).parent
    return is_inside and path.is_symlink() and os.readlink(path) == target


def _create_link(directory: Path, name: str, target: str) -> None:
    parent = directory
    for part in Path(name).parent.parts:
        parent /= part
        if parent.is_symlink() or parent.is_file():
            raise _conflict(name, parent)
        parent.mkdir(exist_ok=True)

    path = directory / name
    _remove_empty_directories(path)  # a failed download leaves them
    try:
        path.symlink_to(target)
    except FileExistsError:
        if not _is_link(directory, name, target):  # otherwise the study's other process was faster
            raise _conflict(name, path) from None


def _remove_empty_directories(path: Path) -> None:
    """Remove a directory tree, but only if it consists of directories alone."""
    if path.is_symlink() or not path.is_dir():
        return

    directories = []
    for parent, children, files in os.walk(path, topdown=False):
        if files or any(Path(parent, child).is_symlink() for child in children):
            return
        directories.append(parent)

    with contextlib.suppress(OSError):  # the caller reports what remains
        for directory in directories:
            os.rmdir(directory)


def _conflict(name: str, path: Path) -> OperatorError:
    return OperatorError(
        f"the dataset's link {name} would replace {path}, which the study's code wrote", remedy="move it away"
    )
