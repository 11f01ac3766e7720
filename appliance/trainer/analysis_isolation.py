"""Gives each run of an analysis plug-in its own modules, and keeps it from importing code that the study does not pin.

This guards against accidents, such as a module-level cache or an edited helper. It is no sandbox.
"""

import contextlib
import importlib
import sys
from collections.abc import Generator, Iterator, Mapping, Sequence
from importlib.machinery import PathFinder
from pathlib import Path
from typing import Any

from appliance.analysis.interface import Analysis, Rows, Sums
from appliance.common.errors import OperatorError
from appliance.common.settings import TaskSettings
from appliance.trainer import task_code


class UnpinnedImportError(OperatorError, ImportError):
    """Also an ImportError, so that a library's optional import treats the module as absent."""


class IsolatedPlugin:
    """An ``Analysis`` that imports the plug-in anew for each call, so that no two tables share its state."""

    def __init__(self, task: TaskSettings, code_dir: Path | None) -> None:
        self._task, self._code_dir = task, code_dir
        self._module, _, self._function = task_code.resolve_factory(task.name).partition(":")
        pinned_files = (name.removesuffix(".py") for name in task.files if name.endswith(".py"))
        self._pinned = {self._module.partition(".")[0], *pinned_files}

    def load(self) -> Analysis:
        """Import the function. Raises OperatorError if the code has changed, or whatever the import raises."""
        task_code.verify_requirements(self._task, self._code_dir)
        for name in [name for name in sys.modules if name.partition(".")[0] in self._pinned]:
            if str(getattr(sys.modules[name], "__file__", "")).endswith(".py"):  # an extension loads only once
                del sys.modules[name]
        with self._guarded():
            analysis: Analysis = getattr(importlib.import_module(self._module), self._function)
        return analysis

    def __call__(self, rows: Rows, options: dict[str, Any]) -> Sums[Mapping[str, Any]]:
        analysis = self.load()
        with self._guarded():
            sums = analysis(rows, options)
        return self._step(sums) if isinstance(sums, Generator) else sums

    def _step(self, sums: Generator[Any, Any, Mapping[str, Any]]) -> Sums[Mapping[str, Any]]:
        totals = None
        while True:
            try:
                with self._guarded():
                    arrays = sums.send(totals)
            except StopIteration as end:
                result: Mapping[str, Any] = end.value
                return result
            totals = yield arrays

    @contextlib.contextmanager
    def _guarded(self) -> Iterator[None]:
        sys.meta_path.insert(0, self)
        try:
            yield
        finally:
            sys.meta_path.remove(self)

    def find_spec(self, name: str, path: Sequence[str] | None, _: object = None, /) -> None:
        """As an import hook: raise ImportError for an unpinned module that would come from the code directory."""
        if path is None and self._code_dir and name not in self._pinned and name not in sys.builtin_module_names:
            own, found = PathFinder.find_spec(name, [str(self._code_dir)]), PathFinder.find_spec(name)
            if own is not None and found is not None and own.origin == found.origin:
                raise UnpinnedImportError(
                    f"{name} is in the code directory, but task.code does not cover it; put the analysis and its "
                    "helpers into one package, or pin the file in task.files"
                )
