"""Compares installed versions of packages with the required ones."""

import tomllib
from collections.abc import Iterator, Mapping

from appliance.trainer.programs.probe import NOT_INSTALLED

_MAX_REQUIREMENT_LENGTH = 200


def satisfies(installed: str, wanted: str) -> bool:
    """Return whether a version is ``wanted``, which is a version or a range. A suffix such as +cpu is ignored."""
    public_version, _, _ = installed.partition("+")
    if public_version == wanted:
        return True

    from packaging.specifiers import SpecifierSet  # noqa: PLC0415 - a trainer's own Python may lack it
    from packaging.version import Version  # noqa: PLC0415 - as above

    has_operator = wanted.lstrip().startswith(tuple("<>=!~"))
    specifier = wanted if has_operator else f"=={wanted}"
    try:
        return SpecifierSet(specifier).contains(Version(public_version), prereleases=True)
    except ValueError:
        return False


def find_package_mismatches(required: Mapping[str, str], versions: Mapping[str, str]) -> Iterator[str]:
    """Yield a message for each package of ``task.packages`` whose installed version is not the required one."""
    for package, version in required.items():
        actual = versions[package]
        if not satisfies(actual, version):
            yield f"task.packages: the study needs {package} {version}, but here it is {actual}"


def read_dependencies(pyproject: str) -> list[tuple[str, str]]:
    """Return the name and the range of each valid dependency in the text of a pyproject.toml.

    A dependency with a marker is left out, because the marker concerns another interpreter than this one.
    """
    try:
        project = tomllib.loads(pyproject)["project"]
        texts = [str(dependency) for dependency in project["dependencies"]]
    except (ValueError, KeyError, TypeError, RecursionError):
        return []

    from packaging.requirements import InvalidRequirement, Requirement  # noqa: PLC0415 - as above

    dependencies = []
    for text in texts:
        if len(text) > _MAX_REQUIREMENT_LENGTH:
            continue
        try:
            requirement = Requirement(text)
        except InvalidRequirement:
            continue
        if requirement.marker is None:
            dependencies.append((requirement.name, str(requirement.specifier)))
    return dependencies


def find_unmet_dependencies(dependencies: list[tuple[str, str]], versions: Mapping[str, str]) -> Iterator[str]:
    """Yield a message for each result of ``read_dependencies`` that the installed versions don't meet."""
    for name, specifier in dependencies:
        actual = versions[name]
        if actual == NOT_INSTALLED or (specifier and not satisfies(actual, specifier)):
            yield f"{name}{specifier}, a dependency in pyproject.toml; here it is {actual}"
