"""Redirects the functions with which apps usually save files to temporary copies (copy-on-write)."""

import builtins
import contextlib
import functools
import importlib
import io
import os
import shutil
import sys
import threading
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any
from urllib.parse import quote, unquote, urlsplit

from appliance.trainer.programs.native_writers import NativeWriterHook

_METADATA_READERS = ("access", "getxattr", "listxattr", "lstat", "stat")
_METADATA_WRITERS = ("chmod", "chown", "removexattr", "setxattr", "utime")


class _DirectoryEntries(contextlib.ExitStack):
    """An iterator that is also a context manager, like the result of ``os.scandir``."""

    def __init__(self, entries: Iterator[Any]) -> None:
        super().__init__()
        self._entries = entries

    def __iter__(self) -> Iterator[Any]:
        return self

    def __next__(self) -> Any:
        return next(self._entries)


class WriteRedirection:
    """Maps each path outside the ``writable`` directories to the same path below ``copies``."""

    def __init__(self, writable: Sequence[Path], copies: Path) -> None:
        self._writable = writable
        self._copies = copies
        self._real_open = io.open
        self._real_mkdir = os.mkdir
        self._real_replace = os.replace
        self._real_access = os.access
        self._real_listdir = os.listdir
        self._real_scandir = os.scandir
        self._thread = threading.local()

    @property
    def has_copies(self) -> bool:
        return self._exists(self._copies)

    def install(self) -> None:
        """Replace the functions. Call this before the app's libraries are imported."""
        replacements = (
            (builtins, "open", self._open),
            (io, "open", self._open),
            (os, "mkdir", self._mkdir),
            (os, "rename", self._replace),
            (os, "replace", self._replace),
            (os, "listdir", self._listdir),
            (os, "scandir", self._scandir),
        )
        for module, name, function in replacements:
            setattr(module, name, function)

        for name in _METADATA_READERS:
            self._redirect_os_function(name, self._for_reading)
        for name in _METADATA_WRITERS:
            self._redirect_os_function(name, self._for_metadata)
        for name in ("remove", "rmdir", "unlink"):
            self._redirect_os_function(name, self._for_removal)

        with contextlib.suppress(ImportError):  # Python can be built without SQLite
            for name in ("sqlite3", "sqlite3.dbapi2"):
                module = importlib.import_module(name)
                vars(module)["connect"] = functools.partial(self._connect, module.connect)
        sys.meta_path.insert(0, NativeWriterHook(self._for_writing))

    def _redirect_os_function(self, name: str, locate: Callable[[Any], Any]) -> None:
        """Replace a function of ``os`` with a wrapper that first maps its path with ``locate``."""
        function = getattr(os, name)
        follows_links_by_default = name != "lstat"

        @functools.wraps(function)
        def call(path: Any, *arguments: Any, **options: Any) -> Any:
            follows_links = options.get("follow_symlinks", follows_links_by_default)
            if options.get("dir_fd") is None:
                if follows_links or not _is_link(path):
                    path = locate(path)
            return function(path, *arguments, **options)

        redirected = staticmethod(call)  # like a built-in, it binds to no instance
        setattr(os, name, redirected)
        for functions in (os.supports_dir_fd, os.supports_effective_ids, os.supports_fd, os.supports_follow_symlinks):
            if function in functions:
                functions.add(redirected)

    def _exists(self, path: Any) -> bool:
        """Return whether a path exists without the redirection."""
        return self._real_access(path, os.F_OK) or _is_link(path)

    def _copy_path(self, file: object) -> Path | None:
        """Return where a file's copy belongs; None for a descriptor, a file object or a writable path."""
        if not isinstance(file, str | bytes | os.PathLike):
            return None
        if getattr(self._thread, "is_resolving", False):  # realpath calls os.lstat
            return None

        self._thread.is_resolving = True
        try:
            name = os.fsdecode(file)
            path = Path(os.path.realpath(name))
        finally:
            self._thread.is_resolving = False

        if any(path.is_relative_to(directory) for directory in self._writable):
            return None
        return self._copies / path.relative_to("/")

    def _existing_copy(self, file: object) -> str | bytes | None:
        """Return the path of a file's copy, or None if the file has no copy."""
        if not self.has_copies:
            return None
        copy = self._copy_path(file)
        if copy is None or not self._exists(copy):
            return None
        return bytes(copy) if isinstance(file, bytes) else str(copy)

    def _for_reading(self, file: Any) -> Any:
        """Return the path of a file's copy, or else ``file``. An original directory takes precedence over its copy."""
        copy = self._existing_copy(file)
        if copy is None:
            return file
        if os.path.isdir(copy) and self._exists(file):
            return file
        return copy

    def _for_removal(self, file: Any) -> Any:
        """Return the path to remove. Only a file without an original is redirected."""
        if self._exists(file):
            return file
        return self._for_reading(file)

    def _for_metadata(self, file: Any) -> Any:
        """Return the path whose metadata to change. A protected file or directory gets a copy first."""
        copy = self._copy_path(file)
        if copy is not None and os.path.isdir(file):
            copy.mkdir(parents=True, exist_ok=True)
        return self._for_writing(file, keeps_content=True)

    def _for_writing(self, file: Any, *, keeps_content: bool = False) -> Any:
        """Return the path to write instead of ``file``. With ``keeps_content``, a new copy starts as the original."""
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
        elif set(mode).isdisjoint("wax+"):  # read-only
            path = self._for_reading(file)
        else:
            path = self._for_writing(file, keeps_content="w" not in mode)
        return self._real_open(path, mode, *arguments, **options)

    def _mkdir(self, path: Any, mode: int = 0o777, *, dir_fd: int | None = None) -> None:
        copy = self._copy_path(path)
        if copy is None or dir_fd is not None or self._exists(path):
            self._real_mkdir(path, mode, dir_fd=dir_fd)
        else:
            copy.mkdir(parents=True, exist_ok=True)

    def _replace(self, src: Any, dst: Any, **options: Any) -> None:
        source = self._for_writing(src, keeps_content=True)
        target = self._for_writing(dst)
        self._real_replace(source, target, **options)

    def _listdir(self, path: Any = None) -> list[Any]:
        if self._existing_copy(path) is None:
            return self._real_listdir(path)
        return [entry.name for entry in self._scandir(path)]

    def _scandir(self, path: Any = None) -> Iterator[Any]:
        copy: Any = self._existing_copy(path)
        if copy is None:
            return self._real_scandir(path)

        entries = {entry.name: entry for entry in self._real_scandir(copy)}
        if self._exists(path):
            entries.update({entry.name: entry for entry in self._real_scandir(path)})
        return _DirectoryEntries(iter(entries.values()))

    def _connect(self, connect: Callable[..., Any], database: Any, *arguments: Any, **options: Any) -> Any:
        """Open a copy of a SQLite database. In WAL mode, even a reader writes files beside it."""
        path = os.fsdecode(database)
        uri = None
        if path.startswith("file:"):
            uri = urlsplit(path)
            path = unquote(uri.path)

        copy = self._copy_path(path)
        if copy is None or path in ("", ":memory:"):
            return connect(database, *arguments, **options)

        if not copy.exists():
            for suffix in ("", "-wal", "-journal"):
                self._for_writing(os.path.realpath(path) + suffix, keeps_content=True)

        location = str(copy)
        if uri is not None:
            location = f"file:{quote(location)}?{uri.query}"
        return connect(location, *arguments, **options)


def _is_link(path: Any) -> bool:
    """Like ``os.path.islink``, which would call the redirected ``os.lstat``."""
    try:
        os.readlink(path)
    except OSError:
        return False
    return True
