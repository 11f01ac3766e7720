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
        return compile(_sources[os.path.abspath(self.path)], self.path, "exec", dont_inherit=True)


class _Finder:
    @classmethod
    def find_spec(cls, name: str, path: Sequence[str] | None, target: ModuleType | None = None, /) -> ModuleSpec | None:
        finders = sys.meta_path if name.partition(".")[0] in _packages else ()
        spec = next(filter(None, (each.find_spec(name, path, target) for each in finders if each is not cls)), None)
        if spec is not None and spec.origin and os.path.abspath(spec.origin) in _sources:
            spec.loader = _Loader(name, spec.origin)
        return spec


def pin_sources(package: str, sources: Mapping[Path, bytes]) -> None:
    """Import these files of a top-level module or package from their given contents."""
    _packages.add(package)
    _sources.update({os.path.abspath(path): content for path, content in sources.items()})
    if _Finder not in sys.meta_path:
        sys.meta_path.insert(0, _Finder)
