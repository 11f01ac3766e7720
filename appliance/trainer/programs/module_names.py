"""Finds modules of a bundle in whose place Python would import others. It needs only the standard library."""

import ast
import contextlib
import importlib.util
from collections.abc import Collection, Iterable, Iterator
from pathlib import Path

_DYNAMIC_IMPORTERS = frozenset({"__import__", "importlib", "pkgutil", "runpy"})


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

    imports = find_imports(code.rglob("*.py"))
    imports.update(entries)
    shadowed = [path for path in sorted(paths) if is_shadowed(path, code, imports)]
    shadowed += [path for path in _hidden_by_packages(code, imports) if path != script]
    if not shadowed:
        return ""

    names = ", ".join(str(path.relative_to(code)) for path in shadowed)
    return (
        f"task.bundle: Python would import another module instead of the bundle's {names}; "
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
        first_location = next(iter(spec.submodule_search_locations))
        return Path(first_location)
    if spec.has_location and spec.origin:
        return Path(spec.origin)
    return None


def is_shadowed(path: Path, code: Path, imports: Collection[str]) -> bool:
    """Return whether one of the imports names this file or directory, but gives a module from outside ``code``."""
    name = path.name.removesuffix(".py")
    top_level_imports = {module.partition(".")[0] for module in imports}
    if name not in top_level_imports:
        return False

    is_regular = path.suffix == ".py" or (path / "__init__.py").is_file()
    if name in ("", "__main__") or "." in name:
        return False
    is_importable = is_regular or path.is_dir()
    if not is_importable:
        return False

    imported_path = find_module_path(name)
    if imported_path is not None and imported_path.is_relative_to(code.absolute()):
        return False
    if is_regular:
        return True

    # A directory such as test/ or datasets/ is a namespace package only if the code imports from it.
    members = set()
    for file in path.rglob("*.py"):
        entry = file.relative_to(path).parts[0]
        members.add((name, entry.removesuffix(".py")))
    imported_members = {tuple(module.split(".")[:2]) for module in imports}
    return bool(members & imported_members)


def _hidden_by_packages(code: Path, imports: Collection[str]) -> Iterator[Path]:
    """Yield each imported file ``NAME.py`` that has a package ``NAME`` beside it, which Python prefers."""
    names = _name_parts(imports)
    for file in sorted(code.rglob("*.py")):
        if file.stem in names:
            package = file.with_suffix("")
            if (package / "__init__.py").is_file():
                yield file


def _name_parts(dotted_names: Iterable[str]) -> set[str]:
    parts = set()
    for name in dotted_names:
        parts.update(name.split("."))
    return parts


def find_imports(files: Iterable[Path]) -> set[str]:
    """Return the dotted names that the files may import. The name of a relative import starts with a dot.

    If the files import dynamically, each of their strings may name a module.
    """
    imports: set[str] = set()
    strings: set[str] = set()
    identifiers: set[str] = set()
    for node in _syntax_nodes(files):
        if isinstance(node, ast.Import):
            imports.update(alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            dots = "." * node.level
            module = node.module or ""
            imports.update(f"{dots}{module}.{alias.name}" for alias in node.names)
        elif isinstance(node, ast.Constant) and isinstance(node.value, str):
            module, _, _ = node.value.partition(":")  # as in "module:function"
            strings.add(module)
        elif isinstance(node, ast.Name):
            identifiers.add(node.id)
        elif isinstance(node, ast.Attribute):
            identifiers.add(node.attr)

    identifiers.update(_name_parts(imports))
    if identifiers.isdisjoint(_DYNAMIC_IMPORTERS):
        return imports
    return imports | strings


def _syntax_nodes(files: Iterable[Path]) -> Iterator[ast.AST]:
    for file in files:
        with contextlib.suppress(OSError, SyntaxError, ValueError, RecursionError, MemoryError):
            tree = ast.parse(file.read_bytes())
            yield from ast.walk(tree)
