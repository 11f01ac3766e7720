"""Finds the packages that a bundle imports, and the functions that it uses. The code is only parsed."""

import ast
import sys
from collections.abc import Iterator, Mapping
from typing import NamedTuple

from appliance.trainer.programs.probe import is_bundled

OWN_PACKAGES = {
    "aiohappyeyeballs": "aiohappyeyeballs",
    "aiohttp": "aiohttp",
    "attrs": "attr",
    "chardet": "chardet",
    "click": "click",
    "cryptography": "cryptography",
    "dp-accounting": "dp_accounting",
    "joblib": "joblib",
    "msgspec": "msgspec",
    "numpy": "numpy",
    "p2pfl-node": "p2pfl_node",
    "p2pfl-node-client": "appliance",
    "packaging": "packaging",
    "pathspec": "pathspec",
    "pillow": "PIL",
    "pip": "pip",
    "prometheus-client": "prometheus_client",
    "pyarrow": "pyarrow",
    "python-calamine": "python_calamine",
    "rich": "rich",
    "safetensors": "safetensors",
    "scipy": "scipy",
    "sdnotify": "sdnotify",
    "tomlkit": "tomlkit",
    "torch": "torch",
    "torchvision": "torchvision",
    "triton": "triton",
    "typing-extensions": "typing_extensions",
    "xlsxwriter": "xlsxwriter",
}
"""The product's dependencies, each with its module. A site keeps its own versions, such as a build for its GPU."""
_IMPORT_FUNCTIONS = ("import_module", "__import__")
_IMPORT_ERRORS = {"ImportError", "ModuleNotFoundError"}


class Import(NamedTuple):
    """A module's dotted name, which may end with an attribute, and the file that imports it."""

    module: str
    path: str
    is_optional: bool

    @property
    def top_level(self) -> str:
        return self.module.partition(".")[0]


def find_imports(files: Mapping[str, str]) -> list[Import]:
    """Return the imports of all files, except of the standard library, of ``OWN_PACKAGES`` and of the files."""
    provided = {*sys.stdlib_module_names, *OWN_PACKAGES.values(), "__main__"}
    imports = []
    for path, source in sorted(files.items()):
        for found in _parse(path, source):
            name = found.top_level
            if name.isidentifier() and name not in provided and not is_bundled(name, path, files):
                imports.append(found)
    return imports


def find_use_of(name: str, script: str, files: Mapping[str, str]) -> str:
    """Return the file that names this function, among a script and the files that it imports; empty if none does."""
    pending = [script]
    seen = {script}
    while pending:
        path = pending.pop()
        nodes = _walk(files.get(path, ""))
        if any(name in _used_names(node) for node in nodes):
            return path

        imported = {part for node in nodes for part in _imported_names(node)}
        for other in files.keys() - seen:
            if _module_name(other) in imported:
                seen.add(other)
                pending.append(other)
    return ""


def _walk(source: str) -> list[ast.AST]:
    try:
        return list(ast.walk(ast.parse(source.encode())))
    except (SyntaxError, ValueError, RecursionError):
        return []


def _used_names(node: ast.AST) -> list[str]:
    return [_last_name(node), *_imported_names(node)]


def _imported_names(node: ast.AST) -> list[str]:
    """Return all parts of the dotted names that a statement imports, also relatively."""
    match node:
        case ast.alias(name=dotted) | ast.ImportFrom(module=str(dotted)):
            return dotted.split(".")
    return []


def _module_name(path: str) -> str:
    return path.removesuffix("/__init__.py").removesuffix(".py").rpartition("/")[2]


def _parse(path: str, source: str) -> list[Import]:
    if not path.endswith(".py"):
        return []
    try:
        return list(_visit(ast.parse(source.encode()), path, is_optional=False))
    except (SyntaxError, ValueError, RecursionError):  # the review and the dry run name such a file
        return []


def _visit(node: ast.AST, path: str, *, is_optional: bool) -> Iterator[Import]:
    for module in _named_modules(node):
        yield Import(module, path, is_optional)

    children = list(ast.iter_child_nodes(node))
    if isinstance(node, ast.If) and _last_name(node.test) == "TYPE_CHECKING":
        children = [*node.orelse]
    elif isinstance(node, ast.Try):
        caught = [part for handler in node.handlers if handler.type for part in ast.walk(handler.type)]
        is_optional |= not _IMPORT_ERRORS.isdisjoint(map(_last_name, caught))

    for child in children:
        yield from _visit(child, path, is_optional=is_optional)


def _named_modules(node: ast.AST) -> list[str]:
    match node:
        case ast.Import(names=names):
            return [alias.name for alias in names]
        case ast.ImportFrom(module=str(module), names=names, level=0):
            return [f"{module}.{alias.name}" for alias in names]
        case ast.Call(func=function, args=[ast.Constant(value=str(module)), *_]):
            if _last_name(function) in _IMPORT_FUNCTIONS:
                return [module]
    return []


def _last_name(node: ast.AST) -> str:
    match node:
        case ast.Name(id=name) | ast.Attribute(attr=name):
            return name
    return ""
