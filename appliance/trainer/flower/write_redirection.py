"""Redirects the functions with which apps usually save files to temporary copies (copy-on-write)."""

import builtins
import functools
import inspect
import io
import os
import shutil
import sys
from collections.abc import Callable, Sequence
from importlib.machinery import ModuleSpec, PathFinder
from pathlib import Path
from types import ModuleType
from typing import Any

_NATIVE_WRITERS = {
    "torch.serialization": ("save", "f"),
    "safetensors.numpy": ("save_file", "filename"),
    "safetensors.torch": ("save_file", "filename"),
}
"""By module: a function that writes without Python's ``open``, and its parameter with the path."""


class WriteRedirection:
    """Maps each path outside the ``writable`` directories to the same path below ``copies``."""

    def __init__(self, writable: Sequence[Path], copies: Path) -> None:
        self._writable = writable
        self._copies = copies
        self._real_open = io.open
        self._real_mkdir = os.mkdir
        self._real_replace = os.replace

    def install(self) -> None:
        """Replace the functions. Call this before the app's libraries are imported."""
        replacements = (
            (builtins, "open", self._open),
            (io, "open", self._open),
            (os, "mkdir", self._mkdir),
            (os, "rename", self._replace),
            (os, "replace", self._replace),
        )
        for module, name, function in replacements:
            setattr(module, name, function)
        sys.meta_path.insert(0, self)

    def _copy_path(self, file: Any) -> Path | None:
        """Return None for a descriptor, a file object or a writable path."""
        if not isinstance(file, str | bytes | os.PathLike):
            return None
        path = Path(os.path.realpath(os.fsdecode(file)))
        if any(map(path.is_relative_to, self._writable)):
            return None
        return self._copies / path.relative_to("/")

    def _for_reading(self, file: Any) -> Any:
        copy = self._copy_path(file)
        return str(copy) if copy is not None and copy.is_file() else file

    def _for_writing(self, file: Any, *, keeps_content: bool = False) -> Any:
        copy = self._copy_path(file)
        if copy is None:
            return file

        copy.parent.mkdir(parents=True, exist_ok=True)
        if keeps_content and os.path.isfile(file) and not copy.exists():
            shutil.copyfile(file, copy)
        return str(copy)

    def _open(self, file: Any, mode: str = "r", *arguments: Any, **options: Any) -> Any:
        if options.get("opener"):  # it decides which file is opened
            path = file
        elif set(mode).isdisjoint("wax+"):
            path = self._for_reading(file)
        else:
            path = self._for_writing(file, keeps_content="w" not in mode)
        return self._real_open(path, mode, *arguments, **options)

    def _mkdir(self, path: Any, mode: int = 0o777, *, dir_fd: int | None = None) -> None:
        copy = self._copy_path(path)
        if copy is None or dir_fd is not None or os.path.lexists(path):
            self._real_mkdir(path, mode, dir_fd=dir_fd)
        else:
            copy.mkdir(parents=True, exist_ok=True)

    def _replace(self, src: Any, dst: Any, **options: Any) -> None:
        self._real_replace(self._for_writing(src, keeps_content=True), self._for_writing(dst), **options)

    def find_spec(self, name: str, path: Sequence[str] | None, _: object = None, /) -> ModuleSpec | None:
        """As an import hook: redirect a native writer as soon as its module has run."""
        if name not in _NATIVE_WRITERS:
            return None
        spec = PathFinder.find_spec(name, path)
        if spec is None or spec.loader is None:
            return None
        execute = spec.loader.exec_module

        def execute_and_redirect(module: ModuleType) -> None:
            execute(module)
            function, parameter = _NATIVE_WRITERS[name]
            setattr(module, function, self._redirected(getattr(module, function), parameter))

        spec.loader.exec_module = execute_and_redirect  # type: ignore[method-assign]
        return spec

    def _redirected(self, write: Callable[..., Any], parameter: str) -> Callable[..., Any]:
        @functools.wraps(write)
        def redirected(*arguments: Any, **options: Any) -> Any:
            call = inspect.signature(write).bind(*arguments, **options)
            call.arguments[parameter] = self._for_writing(call.arguments[parameter])
            return write(*call.args, **call.kwargs)

        return redirected
