"""Makes Python compile the source that was hashed, rather than a cached ``.pyc`` or a file that has changed since."""

import os
import sys
from collections.abc import Mapping, Sequence
from importlib.machinery import ModuleSpec, SourceFileLoader
from pathlib import Path
from types import CodeType, ModuleType

_sources: dict[str, bytes] = {}
_packages: set[str] = set()


class _Loader(SourceFileLoader):
    def get_code(self, _: str) -> CodeType:
        source = _sources[os.path.abspath(self.path)]
        return compile(source, self.path, "exec", dont_inherit=True)


class _Finder:
    @classmethod
    def find_spec(cls, name: str, path: Sequence[str] | None, target: ModuleType | None = None, /) -> ModuleSpec | None:
        """Let the other finders locate a module of a pinned package, and give it a loader of the pinned source."""
        package, _, _ = name.partition(".")
        if package not in _packages:
            return None

        for finder in sys.meta_path:
            if finder is cls:
                continue
            if spec := finder.find_spec(name, path, target):
                if spec.origin and os.path.abspath(spec.origin) in _sources:
                    spec.loader = _Loader(name, spec.origin)
                return spec
        return None


def pin_sources(package: str, sources: Mapping[Path, bytes]) -> None:
    """Make later imports of a top-level module or package use these contents instead of reading the files."""
    _packages.add(package)
    _sources.update({os.path.abspath(path): content for path, content in sources.items()})
    if _Finder not in sys.meta_path:
        sys.meta_path.insert(0, _Finder)
