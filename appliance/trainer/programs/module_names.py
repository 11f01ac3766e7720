"""Finds modules of a bundle in whose place Python would import others. It needs only the standard library."""

import ast
import contextlib
import importlib.util
from collections.abc import Collection, Iterator
from pathlib import Path


def describe_shadowed_modules(code: Path, *, script: Path | None = None, entries: Collection[str] = ()) -> str:
    """Return an error message if another module takes precedence over one of the bundle; otherwise "".

    Args:
        code: the bundle's directory, which must be on ``sys.path``.
        script: the file that runs as ``__main__``. Its directory must be on ``sys.path`` too.
        entries: the modules that the caller will import.
    """
    paths = set(code.iterdir())
    if script is not None:
        paths.update(script.parent.iterdir())
        paths.discard(script)

    shadowed = [str(path.relative_to(code)) for path in sorted(paths) if _is_shadowed(path, code, entries)]
    if not shadowed:
        return ""
    return (
        f"task.bundle: Python would import an installed module instead of the bundle's {', '.join(shadowed)}; "
        "rename the bundle's, and run p2pfl-node study new again"
    )


def find_module_path(name: str) -> Path | None:
    """Return the file or directory that importing a top-level name gives, if it has one. No code runs."""
    try:
        spec = importlib.util.find_spec(name)
    except (ImportError, ValueError):
        return None

    if spec is None:
        return None
    if spec.submodule_search_locations:
        return Path(next(iter(spec.submodule_search_locations)))
    if spec.has_location and spec.origin:
        return Path(spec.origin)
    return None


def _is_shadowed(path: Path, code: Path, entries: Collection[str]) -> bool:
    name = path.name.removesuffix(".py")
    is_regular = path.suffix == ".py" or (path / "__init__.py").is_file()
    if not name or "." in name or name == "__main__" or not (is_regular or path.is_dir()):
        return False

    found = find_module_path(name)
    if found is not None and found.is_relative_to(code.absolute()):
        return False
    if is_regular:
        return True

    # A directory such as test/ or datasets/ is a namespace package only if the code imports from it.
    members = {(name, file.relative_to(path).parts[0].removesuffix(".py")) for file in path.rglob("*.py")}
    if not members:
        return False
    return any(tuple(module.split(".")[:2]) in members for module in (*entries, *_imported_names(code)))


def _imported_names(code: Path) -> Iterator[str]:
    for file in code.rglob("*.py"):
        with contextlib.suppress(OSError, SyntaxError, ValueError, RecursionError, MemoryError):
            for node in ast.walk(ast.parse(file.read_bytes())):
                if isinstance(node, ast.Import):
                    yield from (alias.name for alias in node.names)
                elif isinstance(node, ast.ImportFrom) and not node.level:
                    yield from (f"{node.module}.{alias.name}" for alias in node.names)
