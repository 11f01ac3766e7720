"""An import hook for the libraries that save or load a file without Python's ``open``."""

import functools
import inspect
import sys
from collections.abc import Callable, Mapping, Sequence
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any

_NATIVE_WRITERS = {
    "torch.serialization": ("save", "f"),
    "safetensors.numpy": ("save_file", "filename"),
    "safetensors.torch": ("save_file", "filename"),
    "pyarrow.parquet.core": ("ParquetWriter.__init__", "where"),
    "pyarrow.feather": ("write_feather", "dest"),
    "h5py._hl.files": ("File.__init__", "name"),
}
"""By module: a function or method that writes without Python's ``open``, and its parameter with the path."""
NATIVE_READERS = {
    "safetensors.numpy": ("load_file", "filename"),
    "safetensors.torch": ("load_file", "filename"),
    "pyarrow.parquet.core": ("read_table", "source"),
    "pyarrow.feather": ("read_table", "source"),
    "h5py._hl.files": ("make_fid", "name"),
}
"""Likewise, the functions that read."""
_CREATING_MODES = ("w", "w-", "x")
"""With any other ``mode``, h5py may only read the file."""


class NativeWriterHook:
    """In ``sys.meta_path``, it makes these functions write to what ``locate`` returns for their path or file object."""

    def __init__(
        self, locate: Callable[[Any], Any], functions: Mapping[str, tuple[str, str]] = _NATIVE_WRITERS
    ) -> None:
        self._locate = locate
        self._functions = functions

    def find_spec(self, name: str, path: Sequence[str] | None, _: object = None, /) -> ModuleSpec | None:
        """Wrap a native writer as soon as its module has run."""
        if name not in self._functions:
            return None

        later_finders = sys.meta_path[sys.meta_path.index(self) + 1 :]  # one of them may be such a hook too
        specs = (finder.find_spec(name, path) for finder in later_finders)
        spec = next(filter(None, specs), None)
        if spec is None or spec.loader is None:
            return None
        execute = spec.loader.exec_module

        def execute_and_wrap(module: ModuleType) -> None:
            execute(module)
            qualified_name, parameter = self._functions[name]
            class_name, _, function_name = qualified_name.rpartition(".")
            owner = getattr(module, class_name) if class_name else module
            write = getattr(owner, function_name)
            setattr(owner, function_name, self._wrap(write, parameter))

        spec.loader.exec_module = execute_and_wrap  # type: ignore[method-assign]  # only this module's loader
        return spec

    def _wrap(self, write: Callable[..., Any], parameter: str) -> Callable[..., Any]:
        @functools.wraps(write)
        def wrapper(*arguments: Any, **options: Any) -> Any:
            call = inspect.signature(write).bind(*arguments, **options)
            has_mode = self._functions is _NATIVE_WRITERS and "mode" in call.signature.parameters
            if not has_mode or call.arguments.get("mode") in _CREATING_MODES:
                call.arguments[parameter] = self._locate(call.arguments[parameter])
            return write(*call.args, **call.kwargs)

        return wrapper
