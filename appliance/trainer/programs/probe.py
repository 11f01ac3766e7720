"""Prints the packages that an interpreter lacks for a bundle, whose code it only parses. It needs no other module.

It reads a JSON object with ``files``, ``modules`` and ``packages``, and prints one with ``errors`` and ``warnings``.
"""

import ast
import contextlib
import importlib.metadata
import importlib.util
import json
import re
import sys
from collections.abc import Iterator, Mapping


def installed_version(package: str) -> str:
    try:
        return importlib.metadata.version(package)
    except (importlib.metadata.PackageNotFoundError, ValueError):
        return "not installed"


def find_package_mismatches(required: Mapping[str, str]) -> Iterator[str]:
    for package, version in required.items():
        if (actual := installed_version(package)).partition("+")[0] != version:
            yield f"task.packages: the study needs {package} {version}, but here it is {actual}"


def _find_missing_imports(files: Mapping[str, str]) -> Iterator[str]:
    """Only imports at a module's top level count: the others may be optional."""
    seen = {"appliance", "p2pfl_node", *(path.partition("/")[0].removesuffix(".py") for path in files)}
    for path in (path for path in files if path.endswith(".py")):
        try:
            statements = ast.parse(files[path].encode()).body
        except (SyntaxError, ValueError, RecursionError, MemoryError):
            yield f"{path} is not valid for this version of Python"
            continue
        for block in [each for each in statements if isinstance(each, ast.If) and "__main__" in ast.dump(each.test)]:
            statements += block.body
        folder = path[: path.rfind("/") + 1]  # a script can import its siblings
        names = [alias.name for each in statements if isinstance(each, ast.Import) for alias in each.names]
        names += [each.module or "" for each in statements if isinstance(each, ast.ImportFrom) and not each.level]
        for name in (each.partition(".")[0] for each in names):  # finding a submodule would import its package
            if name in seen or any(each.startswith((f"{folder}{name}.py", f"{folder}{name}/")) for each in files):
                continue
            if name not in sys.modules and importlib.util.find_spec(name) is None:
                yield f"the module {name}, which {path} imports"
            seen.add(name)


def _find_unmet_dependencies(pyproject: str) -> Iterator[str]:
    import tomllib  # noqa: PLC0415 - after the check of Python's version

    try:
        dependencies = [*map(str, tomllib.loads(pyproject)["project"]["dependencies"])]
    except (ValueError, KeyError, TypeError, RecursionError):
        return
    for text in (each[:200] for each in dependencies if ";" not in each):  # a marker may exclude this platform
        actual = installed_version(re.split(r"[^\w.-]", text.strip())[0])
        is_met = actual != "not installed"
        with contextlib.suppress(ImportError, ValueError):
            requirement = importlib.import_module("packaging.requirements").Requirement(text)
            is_met = is_met and requirement.specifier.contains(actual, prereleases=True)
        if not is_met:
            yield f"{text}, a dependency in pyproject.toml; here it is {actual}"


def main() -> None:
    request = json.load(sys.stdin)
    errors, warnings = ["Python 3.11 or later"], list[str]()
    if tuple(sys.version_info) >= (3, 11):
        errors = [f"the package {name}" for name in request["modules"] if importlib.util.find_spec(name) is None]
        errors += find_package_mismatches(request["packages"])
        warnings += _find_missing_imports(request["files"])
        warnings += _find_unmet_dependencies(request["files"].get("pyproject.toml", ""))
    json.dump({"errors": errors, "warnings": warnings}, sys.stdout)


if __name__ == "__main__":
    del sys.path[0]  # this directory
    main()
