"""Finds the earlier and the coming exports beside a dataset, as the manual's two procedures leave them.

Landlock's rules belong to inodes, so a rule for such an export would still apply once it has become the dataset.
"""

import os
import re
from collections.abc import Iterable
from pathlib import Path

from appliance.system.file_identity import resolve

_NUMBER = re.compile(r"\d+")


def find_exports(paths: Iterable[Path]) -> set[Path]:
    """Return the real paths of the other exports of the datasets at these paths."""
    exports: set[Path] = set()
    for path in paths:
        exports.update(_find_hidden_files(resolve(path)))
        for link in filter(os.path.islink, (path, *path.parents)):
            below_link = path.relative_to(link)
            exports.update(version / below_link for version in _find_versions(link))
    return {resolve(export) for export in exports if os.path.exists(export)}


def _find_hidden_files(path: Path) -> list[Path]:
    """Return files such as ``.cohort.csv`` and ``.cohort.tmp`` beside ``cohort.csv``."""
    name = re.compile(rf"\.{re.escape(path.stem)}(\..*)?")
    return [entry for entry in _list(path.parent) if name.fullmatch(entry.name) and os.path.isfile(entry)]


def _find_versions(link: Path) -> list[Path]:
    """Return the entries beside a link and its target whose names differ from the target's only in their numbers."""
    target = resolve(link)
    if target.parent != resolve(link.parent):
        return []
    pattern = _NUMBER.split(target.name)
    return [entry for entry in _list(target.parent) if _NUMBER.split(entry.name) == pattern]


def _list(directory: Path) -> list[Path]:
    try:
        return list(directory.iterdir())
    except OSError:  # Landlock's rules then grant none of its entries either
        return []
