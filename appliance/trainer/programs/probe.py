"""Prints what an interpreter has and lacks for a bundle, whose code it only parses. It needs no other module.

It reads a ``Request`` from the standard input, and prints a ``Response``, both as JSON. With ``--distributions``, it
reads a list of modules instead, and prints their ``Distributions``.
"""

import ast
import contextlib
import importlib.machinery
import importlib.metadata
import importlib.util
import json
import sys
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, TypedDict

NOT_INSTALLED = "not installed"


class Request(TypedDict):
    """What a bundle needs.

    Attributes:
        files: the text of each file of the bundle, by its relative path.
        modules: the modules that must be importable.
        packages: the names of the packages whose versions the response has.
        libraries: the argument of ``listing_packages``.
    """

    files: dict[str, str]
    modules: list[str]
    packages: list[str]
    libraries: str


class Response(TypedDict):
    """What this interpreter lacks. The trainer decodes it as ``program.MissingPackages``."""

    errors: list[str]
    warnings: list[str]
    versions: dict[str, str]


class Distributions(TypedDict):
    """What this interpreter has.

    Attributes:
        providers: the distributions of each importable module. The list is empty unless they are from an index.
        versions: the version of each distribution.
    """

    providers: dict[str, list[str]]
    versions: dict[str, str]


class _PackageListing(importlib.metadata.DistributionFinder):
    """Finds the modules and distributions of a directory. Its modules have no loader, so none can be imported."""

    def __init__(self, directory: str) -> None:
        self._path = [directory]

    def find_spec(self, name: str, path: object, _: object = None) -> importlib.machinery.ModuleSpec | None:
        if path is not None or name in sys.stdlib_module_names:
            return None
        if importlib.machinery.PathFinder.find_spec(name, self._path) is None:
            return None
        return importlib.machinery.ModuleSpec(name, loader=None)

    def find_distributions(self, context: Any = None) -> Iterable[importlib.metadata.Distribution]:
        narrowed = self.Context(name=context.name, path=self._path)
        return importlib.machinery.PathFinder.find_distributions(narrowed)


@contextlib.contextmanager
def listing_packages(libraries: str) -> Iterator[None]:
    """Count the packages of a prepared environment as installed, without running any. "" stands for none."""
    with contextlib.ExitStack() as stack:
        if libraries:
            listing = _PackageListing(libraries)
            sys.meta_path.insert(0, listing)
            stack.callback(sys.meta_path.remove, listing)
        yield


def installed_version(package: str) -> str:
    try:
        return importlib.metadata.version(package) or NOT_INSTALLED  # None for damaged metadata
    except (importlib.metadata.PackageNotFoundError, ValueError):
        return NOT_INSTALLED


def _find_missing_imports(files: Mapping[str, str]) -> Iterator[str]:
    """Yield a message for each imported module that is missing, and for each file that can't be parsed."""
    seen = {"appliance", "p2pfl_node"}
    for path, source in files.items():
        if not path.endswith(".py"):
            continue
        try:
            tree = ast.parse(source.encode())
        except (SyntaxError, ValueError, RecursionError, MemoryError):
            yield f"{path} is not valid for this version of Python"
            continue

        for module in _required_imports(tree):
            name, _, _ = module.partition(".")  # finding a submodule would import its package
            if name in seen or is_bundled(name, path, files):
                continue
            if name not in sys.modules and importlib.util.find_spec(name) is None:
                yield f"the module {name}, which {path} imports"
            seen.add(name)


def _required_imports(tree: ast.Module) -> list[str]:
    """Return the absolute imports at a module's top level and in its ``__main__`` block. Others may be optional."""
    statements = list(tree.body)
    for statement in tree.body:
        if isinstance(statement, ast.If) and "__main__" in ast.dump(statement.test):
            statements += statement.body

    plain_imports = []
    from_imports = []
    for statement in statements:
        if isinstance(statement, ast.Import):
            plain_imports += [alias.name for alias in statement.names]
        elif isinstance(statement, ast.ImportFrom) and statement.level == 0:
            from_imports.append(statement.module or "")
    return plain_imports + from_imports


def is_bundled(module: str, script: str, files: Mapping[str, str]) -> bool:
    """Return whether a top-level module is in the bundle's directory, or in that of the script that imports it."""
    directory, separator, _ = script.rpartition("/")
    stem = directory + separator + module
    prefixes = (f"{stem}.py", f"{stem}/", f"{module}.py", f"{module}/")
    return any(path.startswith(prefixes) for path in files)


def _is_from_index(distribution: importlib.metadata.Distribution) -> bool:
    """Return whether a distribution was not built from a directory or a repository (PEP 610), except by conda."""
    origin = distribution.read_text("direct_url.json") or ""
    installer = distribution.read_text("INSTALLER") or ""
    return installer.strip() == "conda" or ('"dir_info"' not in origin and '"vcs_info"' not in origin)


def _select_providers(module: str, names: list[str]) -> list[str]:
    """Return the distributions that have a module's files. Several can share a namespace, such as ``google``."""
    path = module.replace(".", "/")
    while len(names) > 1 and path:
        prefixes = (f"{path}/", f"{path}.")
        owners = []
        for name in names:
            if any(str(file).startswith(prefixes) for file in importlib.metadata.files(name) or ()):
                owners.append(name)
        if owners:
            return owners
        path, _, _ = path.rpartition("/")
    return names


def find_distributions(modules: list[str]) -> Distributions:
    """Find the distributions of modules, without importing any of them."""
    by_top_level = importlib.metadata.packages_distributions()
    providers = {}
    for module in modules:
        top_level, _, _ = module.partition(".")
        if importlib.util.find_spec(top_level) is not None:
            candidates = sorted(set(filter(None, by_top_level.get(top_level, ()))))
            names = _select_providers(module, candidates)
            providers[module] = [name for name in names if _is_from_index(importlib.metadata.distribution(name))]

    versions: dict[str, str] = {}
    for distribution in importlib.metadata.distributions():
        if distribution.name and distribution.version:
            versions.setdefault(distribution.name, distribution.version)
    return Distributions(providers=providers, versions=versions)


def main() -> None:
    if sys.argv[1:] == ["--distributions"]:
        json.dump(find_distributions(json.load(sys.stdin)), sys.stdout)
        return

    request: Request = json.load(sys.stdin)
    with listing_packages(request["libraries"]):
        response = _respond(request)
    json.dump(response, sys.stdout)


def _respond(request: Request) -> Response:
    errors: list[str] = []
    warnings: list[str] = []

    if tuple(sys.version_info) < (3, 11):
        errors.append("Python 3.11 or later")
    else:
        for name in request["modules"]:
            if importlib.util.find_spec(name) is None:
                errors.append(f"the package {name}")
        warnings += _find_missing_imports(request["files"])

    versions = {name: installed_version(name) for name in request["packages"]}
    return Response(errors=errors, warnings=warnings, versions=versions)


if __name__ == "__main__":
    del sys.path[0]  # this directory
    main()
