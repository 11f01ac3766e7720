"""Prints the packages that an interpreter lacks for a bundle, whose code it only parses. It needs no other module.

It reads a ``Request`` from the standard input, and prints a ``Response``, both as JSON.
"""

import ast
import contextlib
import importlib.metadata
import importlib.util
import json
import re
import sys
from collections.abc import Iterator, Mapping
from typing import TypedDict

_MAX_REQUIREMENT_LENGTH = 200


class Request(TypedDict):
    """What a bundle needs.

    Attributes:
        files: the text of each file of the bundle, by its relative path.
        modules: the modules that must be importable.
        packages: the required version of each package.
    """

    files: dict[str, str]
    modules: list[str]
    packages: Mapping[str, str]


class Response(TypedDict):
    """What this interpreter lacks. The trainer decodes it as ``program.MissingPackages``."""

    errors: list[str]
    warnings: list[str]


def installed_version(package: str) -> str:
    try:
        return importlib.metadata.version(package)
    except (importlib.metadata.PackageNotFoundError, ValueError):
        return "not installed"


def find_package_mismatches(required: Mapping[str, str]) -> Iterator[str]:
    """Yield a message for each package that does not have the required version. A suffix such as +cpu is ignored."""
    for package, version in required.items():
        actual = installed_version(package)
        public_version, _, _ = actual.partition("+")
        if public_version != version:
            yield f"task.packages: the study needs {package} {version}, but here it is {actual}"


def _find_missing_imports(files: Mapping[str, str]) -> Iterator[str]:
    """Yield a message for each imported module that is missing, and for each file that can't be parsed."""
    seen = {"appliance", "p2pfl_node"}
    for path in files:
        top_level_entry, _, _ = path.partition("/")
        seen.add(top_level_entry.removesuffix(".py"))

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
            if name in seen or _is_sibling(name, path, files):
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


def _is_sibling(module: str, script: str, files: Mapping[str, str]) -> bool:
    """Return whether a module is in a script's directory, from which the script can import it."""
    directory, separator, _ = script.rpartition("/")
    stem = directory + separator + module
    prefixes = (f"{stem}.py", f"{stem}/")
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

        is_met = actual != "not installed"
        with contextlib.suppress(ImportError, ValueError):
            requirement = importlib.import_module("packaging.requirements").Requirement(text)
            if is_met:
                is_met = requirement.specifier.contains(actual, prereleases=True)
        if not is_met:
            yield f"{text}, a dependency in pyproject.toml; here it is {actual}"


def main() -> None:
    request: Request = json.load(sys.stdin)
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

    json.dump(Response(errors=errors, warnings=warnings), sys.stdout)


if __name__ == "__main__":
    del sys.path[0]  # this directory
    main()
