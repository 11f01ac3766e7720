"""Gives each run of an analysis plug-in its own modules, and keeps it from importing code that the study does not pin.

This guards against accidents, such as a module-level cache or an edited helper. It is no sandbox.
"""

import contextlib
import importlib
import sys
from collections.abc import Generator, Iterator, Mapping, Sequence
from importlib.machinery import EXTENSION_SUFFIXES, PathFinder
from pathlib import Path
from types import ModuleType
from typing import Any

from appliance.analysis.interface import Analysis, Rows, Sums
from appliance.common.errors import OperatorError
from appliance.protocol.settings import TaskSettings
from appliance.trainer.loading import task_code

_Modules = dict[str, ModuleType]


class UnpinnedImportError(OperatorError, ImportError):
    """Also an ImportError, so that a library's optional import treats the module as absent."""


class IsolatedPlugin:
    """An ``Analysis`` that reimports the plug-in for each call, so that no two tables share its state."""

    def __init__(self, task: TaskSettings, code_dir: Path | None) -> None:
        self._task, self._code_dir = task, code_dir
        self._module, _, self._function = task_code.resolve_factory(task.name).partition(":")
        self._package = self._module.partition(".")[0]
        self._pinned = {self._package, *(name.removesuffix(".py") for name in task.files if name.endswith(".py"))}
        if task.bundle and code_dir:
            self._pinned |= {path.name.removesuffix(".py") for path in code_dir.iterdir()} - sys.modules.keys()

    def load(self, modules: _Modules) -> Analysis:
        """Import the function into ``modules``. Raises OperatorError, or whatever the import raises."""
        with self._using(modules):
            analysis: Analysis = getattr(importlib.import_module(self._module), self._function)
        return analysis

    def __call__(self, rows: Rows, options: dict[str, Any]) -> Sums[Mapping[str, Any]]:
        modules: _Modules = {}
        analysis = self.load(modules)
        with self._using(modules):
            sums = analysis(rows, options)
        return self._step(sums, modules) if isinstance(sums, Generator) else sums

    def _step(self, sums: Generator[Any, Any, Mapping[str, Any]], modules: _Modules) -> Sums[Mapping[str, Any]]:
        totals = None
        while True:
            try:
                with self._using(modules):
                    arrays = sums.send(totals)
            except StopIteration as end:
                result: Mapping[str, Any] = end.value
                return result
            totals = yield arrays

    @contextlib.contextmanager
    def _using(self, modules: _Modules) -> Iterator[None]:
        """Put one run's modules into ``sys.modules``. The code is verified each time, since imports may be lazy."""
        task_code.verify_requirements(self._task, self._code_dir)
        others = self._take_modules()
        sys.modules.update(modules)
        sys.meta_path.insert(0, self)
        try:
            yield
        finally:
            sys.meta_path.remove(self)
            modules.update(self._take_modules())
            sys.modules.update(others)

    def _take_modules(self) -> _Modules:
        """Remove and return the plug-in's modules, except extensions, which load only once."""
        pinned = {name: module for name, module in [*sys.modules.items()] if name.partition(".")[0] in self._pinned}
        files = {name: str(getattr(module, "__file__", "")) for name, module in pinned.items()}
        return {name: sys.modules.pop(name) for name in pinned if not files[name].endswith(tuple(EXTENSION_SUFFIXES))}

    def find_spec(self, name: str, path: Sequence[str] | None, _: object = None, /) -> None:
        """As an import hook: raise for a module of the code directory or of the plug-in that no hash covers."""
        if not self._task.bundle and self._is_unpinned(name, path):
            raise UnpinnedImportError(
                f"the analysis imports {name}, which task.code does not cover; put the analysis and its helpers into "
                "one package, without linked directories, or pin the file in task.files"
            )

    def _is_unpinned(self, name: str, path: Sequence[str] | None) -> bool:
        if name.partition(".")[0] == self._package:
            found = None if path is None else PathFinder.find_spec(name, path)
            if found is None or not (found.origin or "").endswith(".py"):
                return False
            return Path(found.origin or "") not in Path(sys.modules[self._package].__path__[0]).rglob("*.py")
        if path is not None or self._code_dir is None or name in sys.builtin_module_names:
            return False
        own, found = PathFinder.find_spec(name, [str(self._code_dir)]), PathFinder.find_spec(name)
        if own is None or found is None or own.origin != found.origin:
            return False
        return name not in self._pinned or Path(own.origin or "").name != f"{name}.py"
