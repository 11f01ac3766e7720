"""Combines a dataset's ``links`` with the files of a program's bundle."""

import itertools
import shutil
from collections.abc import Collection, Mapping
from pathlib import Path

from appliance.common.errors import OperatorError
from appliance.protocol.bundle import Bundle


def require_unpinned(links: Collection[str], pinned: Collection[str]) -> None:
    """Raise OperatorError if a link would take the place of a file of ``task.files``."""
    for link, name in itertools.product(links, pinned):
        if Path(name).is_relative_to(link):
            raise OperatorError(
                f"the dataset's link {link} would hide {name}, which the study pins; "
                "in node.toml, link only the files that the study does not pin"
            )


def link_beside_code(code: Path, links: Mapping[str, Path]) -> None:
    """Create the links among the unpacked files too, for paths that begin with ``__file__``. Raises OSError.

    A link replaces the bundle's own data, such as a sample, but never a Python file.
    """
    for name, target in links.items():
        parents = [code / parent for parent in Path(name).parents]
        if not any(parent.is_symlink() or parent.is_file() for parent in parents):
            (code / name).parent.mkdir(parents=True, exist_ok=True)
            _replace_data(code / name, target)


def _replace_data(path: Path, target: Path) -> None:
    """A directory with Python files stays, and gets a link to each entry of ``target``."""
    if path.suffix == ".py" and path.is_file():
        return

    if not path.is_dir():
        path.unlink(missing_ok=True)
        path.symlink_to(target)
    elif not any(path.rglob("*.py")):
        shutil.rmtree(path)
        path.symlink_to(target)
    elif target.is_dir():
        _remove_data(path)  # code that lists the directory must not find a sample among the site's files
        for entry in target.iterdir():
            if entry.suffix != ".py" and entry.name != "__pycache__":
                _replace_data(path / entry.name, entry)


def remove_hidden_copies(bundle: Bundle, workspace: Path, links: Collection[str]) -> None:
    """Remove the unchanged copies of the bundle's files that are in the way of a new link. Raises OSError."""
    for name, text in bundle.files.items():
        if not any(map(Path(name).is_relative_to, links)):
            continue

        copy = workspace.resolve() / name
        is_behind_link = copy.resolve() != copy
        if not is_behind_link and copy.is_file() and copy.read_bytes() == text.encode():
            copy.unlink()


def _remove_data(directory: Path) -> None:
    for path in [*directory.rglob("*")]:
        if path.is_file() and path.suffix != ".py":
            path.unlink()
