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
        self._task = task
        self._code_dir = code_dir
        self._module, _, self._function = task_code.resolve_factory(task.name).partition(":")
        self._package = self._module.partition(".")[0]

        self._pinned = {self._package}
        for name in task.files:
            if name.endswith(".py"):
                self._pinned.add(name.removesuffix(".py"))
        if task.bundle and code_dir:
            bundled = {path.name.removesuffix(".py") for path in code_dir.iterdir()}
            self._pinned |= bundled - sys.modules.keys()

    def load(self, modules: _Modules) -> Analysis:
        """Return the plug-in's function, and add the plug-in's modules to ``modules``.

        Raises OperatorError, or whatever the import raises.
        """
        with self._with_modules(modules):
            module = importlib.import_module(self._module)
            analysis: Analysis = getattr(module, self._function)
        return analysis

    def __call__(self, rows: Rows, options: dict[str, Any]) -> Sums[Mapping[str, Any]]:
        modules: _Modules = {}
        analysis = self.load(modules)
        with self._with_modules(modules):
            sums = analysis(rows, options)

        if isinstance(sums, Generator):
            return self._drive_generator(sums, modules)
        return sums

    def _drive_generator(
        self, sums: Generator[Any, Any, Mapping[str, Any]], modules: _Modules
    ) -> Sums[Mapping[str, Any]]:
        """Delegate to the plug-in's generator, with its modules in ``sys.modules`` only while it runs."""
        totals = None
        while True:
            try:
                with self._with_modules(modules):
                    arrays = sums.send(totals)
            except StopIteration as end:
                result: Mapping[str, Any] = end.value
                return result
            totals = yield arrays

    @contextlib.contextmanager
    def _with_modules(self, modules: _Modules) -> Iterator[None]:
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
        taken = {}
        for name, module in list(sys.modules.items()):
            package, _, _ = name.partition(".")
            if package not in self._pinned:
                continue
            file = str(getattr(module, "__file__", ""))
            if not file.endswith(tuple(EXTENSION_SUFFIXES)):
                taken[name] = module

        for name in taken:
            del sys.modules[name]
        return taken

    def find_spec(self, name: str, path: Sequence[str] | None, _: object = None, /) -> None:
        """As an import hook: raise for a module of the code directory or of the plug-in that no hash covers."""
        if not self._task.bundle and self._is_unpinned(name, path):
            raise UnpinnedImportError(
                f"the analysis imports {name}, which task.code does not cover",
                remedy="put the analysis and its helpers into one package, without linked directories, or pin the "
                "file in task.files",
            )

    def _is_unpinned(self, name: str, path: Sequence[str] | None) -> bool:
        package, _, _ = name.partition(".")
        if path is None:  # a top-level module
            return package != self._package and self._is_unpinned_top_level_module(name)
        return package == self._package and self._is_unpinned_submodule(name, path)

    def _is_unpinned_submodule(self, name: str, path: Sequence[str]) -> bool:
        """Return whether a submodule's source is outside the plug-in's package, as in a linked directory."""
        spec = PathFinder.find_spec(name, path)
        if spec is None or spec.origin is None:
            return False
        if not spec.origin.endswith(".py"):
            return False

        package_directory = Path(sys.modules[self._package].__path__[0])
        return Path(spec.origin) not in package_directory.rglob("*.py")

    def _is_unpinned_top_level_module(self, name: str) -> bool:
        """Return whether Python would import a module from the code directory that is not a pinned file."""
        if self._code_dir is None or name in sys.builtin_module_names:
            return False

        local_spec = PathFinder.find_spec(name, [str(self._code_dir)])
        imported_spec = PathFinder.find_spec(name)
        if local_spec is None or imported_spec is None:
            return False
        if local_spec.origin != imported_spec.origin:
            return False

        file_name = Path(local_spec.origin or "").name
        is_pinned_file = name in self._pinned and file_name == f"{name}.py"
        return not is_pinned_file
