"""Finds modules of a bundle in whose place Python would import others. It needs only the standard library."""

import ast
import contextlib
import importlib.util
from collections.abc import Collection, Iterable, Iterator
from pathlib import Path


def describe_shadowed_modules(code: Path, *, script: Path | None = None, entries: Collection[str] = ()) -> str:
    """Return an error message if another module takes precedence over one that the bundle imports, or "".

    Args:
        code: the bundle's directory, which must be on ``sys.path``.
        script: the file that runs as ``__main__``. Its directory must be on ``sys.path`` too.
        entries: the modules that the caller will import.
    """
    paths = set(code.iterdir())
    if script is not None:
        paths.update(script.parent.iterdir())
        paths.discard(script)

    imports = {*entries, *find_imports(code.rglob("*.py"))}
    shadowed = [str(path.relative_to(code)) for path in sorted(paths) if is_shadowed(path, code, imports)]
    shadowed += [str(path.relative_to(code)) for path in _hidden_by_packages(code, imports) if path != script]
    if not shadowed:
        return ""
    return (
        f"task.bundle: Python would import another module instead of the bundle's {', '.join(shadowed)}; "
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


def is_shadowed(path: Path, code: Path, imports: Collection[str]) -> bool:
    """Return whether one of the imports names this file or directory, but gives a module from outside ``code``."""
    name = path.name.removesuffix(".py")
    if not any(module.partition(".")[0] == name for module in imports):
        return False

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
    return any(tuple(module.split(".")[:2]) in members for module in imports)


def _hidden_by_packages(code: Path, imports: Collection[str]) -> Iterator[Path]:
    names = {part for module in imports for part in module.split(".")}
    for file in sorted(code.rglob("*.py")):
        if file.stem in names and (file.with_suffix("") / "__init__.py").is_file():
            yield file


def find_imports(files: Iterable[Path]) -> set[str]:
    """Return the dotted names that the files may import. Relative ones start with a dot."""
    imports: set[str] = set()
    strings: set[str] = set()
    identifiers: set[str] = set()
    for node in _syntax_nodes(files):
        if isinstance(node, ast.Import):
            imports.update(alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            prefix = "." * node.level + (node.module or "")
            imports.update(f"{prefix}.{alias.name}" for alias in node.names)
        elif isinstance(node, ast.Constant) and isinstance(node.value, str):
            strings.add(node.value.partition(":")[0])
        elif isinstance(node, ast.Name):
            identifiers.add(node.id)
        elif isinstance(node, ast.Attribute):
            identifiers.add(node.attr)

    identifiers.update(part for module in imports for part in module.split("."))
    if identifiers.isdisjoint({"__import__", "importlib", "pkgutil", "runpy"}):
        return imports
    return imports | strings


def _syntax_nodes(files: Iterable[Path]) -> Iterator[ast.AST]:
    for file in files:
        with contextlib.suppress(OSError, SyntaxError, ValueError, RecursionError, MemoryError):
            yield from ast.walk(ast.parse(file.read_bytes()))
