"""Keeps the import paths of release 0.2 that users saw in tracebacks, for ``Node`` and the error classes."""

import sys
from importlib import import_module
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec
from types import ModuleType

_MOVED = {"appliance.steering.node": "appliance.sdk.node", "appliance.words.errors": "appliance.common.errors"}
_PACKAGES = {name.rpartition(".")[0] for name in _MOVED}


class MovedModuleFinder(MetaPathFinder, Loader):
    """Resolves an old path to the module at its new path, so both give the same classes."""

    def find_spec(self, fullname: str, *_: object, **__: object) -> ModuleSpec | None:
        """Return a spec for a moved module or for its old package."""
        if fullname in _MOVED or fullname in _PACKAGES:
            return ModuleSpec(fullname, self, is_package=fullname in _PACKAGES)
        return None

    def exec_module(self, module: ModuleType) -> None:
        """Replace the placeholder; the import system returns what it finds in ``sys.modules``."""
        if module.__name__ in _MOVED:
            sys.modules[module.__name__] = import_module(_MOVED[module.__name__])
