"""Finds the file that a table names. It only selects among the listed files, so no name leads out of the directory."""

import os
import re
from collections import defaultdict
from collections.abc import Sequence
from pathlib import Path

from appliance.trainer.images.directory import SPLIT_NAME, canonical

_ABSOLUTE = re.compile(r"/|[A-Za-z]+:/")


class FileIndex:
    """The relative paths of the files below a directory.

    Attributes:
        assumed_roots: the leading directories that ``find`` has taken for this directory.
    """

    def __init__(self, root: Path, files: Sequence[str]) -> None:
        roots = (Path(os.path.abspath(root)), root.resolve())
        self._prefixes = [canonical(f"{path}/") for path in roots]
        self._root_names = {canonical(path.name) for path in roots}
        self._root = roots[0]
        self.assumed_roots: set[str] = set()

        self._by_path = defaultdict[str, list[str]](list)
        self._by_base_name = defaultdict[str, list[str]](list)
        for file in files:
            path = canonical(file)
            stem, _ = os.path.splitext(path)
            for name in {path, stem}:
                self._by_path[name].append(file)
                self._by_base_name[os.path.basename(name)].append(file)

        self._top_directories = sorted({path.partition("/")[0] for path in self._by_path if path.count("/") > 1})

    def is_outside(self, name: str) -> bool:
        """Return whether a name is an absolute path to another directory, or goes up with two dots."""
        path = self._relative(name)
        return _ABSOLUTE.match(path) is not None or ".." in path.split("/")

    def find(self, name: str) -> list[str]:
        """Return the files that a name may mean. It may lack the extension, and have more or fewer directories."""
        parts = self._parts(name)
        path = "/".join(parts)
        if path in self._by_path:
            return self._by_path[path]
        if len(parts) == 1:
            return self._by_base_name.get(path, [])

        for start in range(1, len(parts)):
            rest = "/".join(parts[start:])
            if rest in self._by_path and self._may_be_root(parts[start - 1], rest):
                self.assumed_roots.add("/".join(parts[:start]))
                return self._by_path[rest]

        # The directory may be the one in which an archive was unpacked.
        if len(self._top_directories) == 1:
            return self._by_path.get(f"{self._top_directories[0]}/{path}", [])
        return []

    def find_exact(self, name: str) -> list[str]:
        """Like ``find``, but for a whole relative path, whose meaning no file in another directory can change."""
        return self._by_path.get("/".join(self._parts(name)), [])

    def _parts(self, name: str) -> list[str]:
        return [part for part in self._relative(name).split("/") if part not in ("", ".")]

    def _relative(self, name: str) -> str:
        path = canonical(name).replace("\\", "/")
        for prefix in self._prefixes:
            path = path.removeprefix(prefix)
        return path

    def _may_be_root(self, directory: str, rest: str) -> bool:
        """Return whether a directory in a table's path may be the root. valid/1.png must not select train/1.png."""
        if directory in self._root_names:
            return True

        sibling = self._root.parent / directory
        is_beside_root = os.path.isdir(sibling) and not sibling.samefile(self._root)
        if is_beside_root:
            return False

        root_is_split = any(SPLIT_NAME.fullmatch(name) for name in self._root_names)
        is_other_split = root_is_split and SPLIT_NAME.fullmatch(directory)
        return "/" in rest and not is_other_split
