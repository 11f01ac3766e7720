"""Prints the packages that an interpreter lacks for a bundle, whose code it only parses. It needs no other module.

It reads a ``Request`` from the standard input, and prints a ``Response``, both as JSON. With ``--distributions``, it
reads a list of modules instead, and prints their ``Distributions``.
"""

import ast
import contextlib
import importlib.machinery
import importlib.metadata
import importlib.util
import json
import math
import operator
import re
import sys
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, NamedTuple, TypedDict

_MAX_REQUIREMENT_LENGTH = 200
NOT_INSTALLED = "not installed"
_VERSION = re.compile(r"(?:(\d+)!)?(\d+(?:\.\d+)*)(?:(a|b|rc)(\d+))?(?:\.post(\d+))?(?:\.dev(\d+))?", re.ASCII)
_CLAUSE = re.compile(r"(==|!=|<=|>=|~=|<|>|)(.*)", re.DOTALL)
_COMPARISONS = {"": operator.eq, "==": operator.eq, "!=": operator.ne, "<=": operator.le, ">=": operator.ge}


class Request(TypedDict):
    """What a bundle needs.

    Attributes:
        files: the text of each file of the bundle, by its relative path.
        modules: the modules that must be importable.
        packages: the required version of each package.
        recorded: the names of further packages, whose versions the response has.
        libraries: the argument of ``listing_packages``.
    """

    files: dict[str, str]
    modules: list[str]
    packages: Mapping[str, str]
    recorded: list[str]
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


class _Version(NamedTuple):
    """A normalized public version, which sorts as PEP 440 says. A site's interpreter may lack ``packaging``."""

    release: tuple[int, ...]  # the epoch, and the numbers without final zeros
    pre: tuple[str, int]
    post: int
    dev: float


_FINAL = ("z", 0)


def _parse_version(text: str) -> _Version:
    match = _VERSION.fullmatch(text)
    if match is None:
        raise ValueError(text)

    epoch, release, phase, number, post, dev = match.groups()
    numbers = re.sub(r"(\.0+)+$", "", release).split(".")
    pre = _FINAL
    if phase:
        pre = (phase, int(number))
    elif dev and not post:
        pre = ("", 0)
    return _Version((int(epoch or 0), *map(int, numbers)), pre, int(post or -1), float(dev or math.inf))


def _has_prefix(version: _Version, prefix: str) -> bool:
    length = prefix.count(".") + 2  # with the epoch
    zeros = (0,) * length
    return (version.release + zeros)[:length] == (_parse_version(prefix).release + zeros)[:length]


def _meets_clause(version: _Version, relation: str, text: str) -> bool:
    if relation in ("==", "!=") and text.endswith(".*"):
        return _has_prefix(version, text.removesuffix(".*")) == (relation == "==")

    bound = _parse_version(text)
    if relation == "~=":
        release = re.split(r"\.?[a-z]", text)[0]
        return version >= bound and _has_prefix(version, release.rpartition(".")[0])
    if relation == "<":
        if bound.pre == _FINAL and bound.dev == math.inf:  # <2 also excludes 2rc1
            bound = _parse_version(f"{text}.dev0")
        return version < bound
    if relation == ">":
        is_post_release = version._replace(post=-1, dev=math.inf) == bound  # >2 excludes 2.post1
        return version > bound and not is_post_release
    return bool(_COMPARISONS[relation](version, bound))


def satisfies(installed: str, wanted: str) -> bool:
    """Return whether a version is ``wanted``, which is a version or a range. A suffix such as +cpu is ignored."""
    public_version, _, _ = installed.partition("+")
    if public_version == wanted:
        return True

    try:
        version = _parse_version(public_version)
        clauses = [_CLAUSE.findall(clause)[0] for clause in wanted.replace(" ", "").split(",")]
        return all(_meets_clause(version, relation, text) for relation, text in clauses)
    except ValueError:
        return False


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


def find_package_mismatches(required: Mapping[str, str]) -> Iterator[str]:
    """Yield a message for each package that does not have the required version. A suffix such as +cpu is ignored."""
    for package, version in required.items():
        actual = installed_version(package)
        if not satisfies(actual, version):
            yield f"task.packages: the study needs {package} {version}, but here it is {actual}"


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


def _find_unmet_dependencies(pyproject: str) -> Iterator[str]:
    """Yield a message for each dependency in the text of a pyproject.toml that this interpreter does not meet."""
    import tomllib  # noqa: PLC0415 - after the check of Python's version

    try:
        project = tomllib.loads(pyproject)["project"]
        dependencies = [str(dependency) for dependency in project["dependencies"]]
    except (ValueError, KeyError, TypeError, RecursionError):
        return

    for dependency in dependencies:
        if ";" in dependency:  # a marker may exclude this platform
            continue
        text = dependency[:_MAX_REQUIREMENT_LENGTH]
        package = re.split(r"[^\w.-]", text.strip())[0]  # the name before any extras or versions
        actual = installed_version(package)

        is_met = actual != NOT_INSTALLED
        with contextlib.suppress(ImportError, ValueError):
            requirement = importlib.import_module("packaging.requirements").Requirement(text)
            if is_met:
                is_met = requirement.specifier.contains(actual, prereleases=True)
        if not is_met:
            yield f"{text}, a dependency in pyproject.toml; here it is {actual}"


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
        errors += find_package_mismatches(request["packages"])
        warnings += _find_missing_imports(request["files"])
        warnings += _find_unmet_dependencies(request["files"].get("pyproject.toml", ""))

    versions = {name: installed_version(name) for name in request["recorded"]}
    return Response(errors=errors, warnings=warnings, versions=versions)


if __name__ == "__main__":
    del sys.path[0]  # this directory
    main()
