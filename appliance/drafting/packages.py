"""Records the packages that a draft's code needs in ``task.requirements``."""

import dataclasses
import re
import tomllib
from collections.abc import Iterator, Mapping, Sequence, Set

from appliance.drafting.distributions_job import Installed
from appliance.drafting.draft import Draft
from appliance.drafting.imported_modules import Import
from appliance.drafting.requirements_file import NamedPackages, is_own_package
from appliance.drafting.study_edits import with_keys
from appliance.protocol.requirements import (
    PUBLIC_VERSION,
    Requirement,
    normalize_name,
    recorded_requirements,
)
from appliance.protocol.settings import TaskSettings
from appliance.trainer.programs.versions import satisfies

_FOLLOWS_TORCH = ("torchaudio",)
"""These have one version for each version of PyTorch, so each site needs its own."""


def count_missing(imports: Sequence[Import], installed: Installed) -> int:
    """Return the number of top-level modules that the code needs, but that an interpreter lacks."""
    needed = [found for found in imports if not found.is_optional]
    return len({found.top_level for found in needed if found.module not in installed.providers})


def with_requirements(
    draft: Draft,
    task: TaskSettings,
    named: NamedPackages,
    imports: Sequence[Import],
    installed: Installed,
    *,
    refreshes: bool,
) -> Draft:
    """Add the imported and the named packages to those that a draft has. Raises OperatorError.

    With ``refreshes``, the installed versions replace the draft's exact ones.
    """
    versions = {normalize_name(name): version for name, version in installed.versions.items()}
    pinned = {normalize_name(name) for name in task.packages}
    imported = {normalize_name(name) for names in installed.providers.values() for name in names}

    requirements = {requirement.name: requirement for requirement in recorded_requirements(task)}
    found = {name for name in imported - pinned - requirements.keys() if not is_own_package(name)}
    if refreshes:
        found |= {name for name, earlier in requirements.items() if earlier.is_exact and name in versions}
    kept = [earlier for name, earlier in requirements.items() if name not in {*found, *named.requirements}]
    unused = []
    if not count_missing(imports, installed):  # otherwise a missing module may be theirs
        unused = sorted(requirements.keys() - imported - named.requirements.keys())
    for name in found:
        requirement = dataclasses.replace(requirements.get(name, Requirement(name=name)), specifier="")
        requirements[name] = _with_installed_version(requirement, versions)
    for name, requirement in named.requirements.items():
        requirements[name] = _with_installed_version(requirement, versions)

    report = list(draft.report)
    text = draft.text
    listed = [requirements[name] for name in sorted(requirements)]
    if listed:
        text = _with_table(text, {requirement.key: requirement.version for requirement in listed})
        report.append(("packages", ", ".join(requirement.label for requirement in listed)))
    if found - named.requirements.keys():
        report.append(("", f"found in {installed.python}; --python names another environment"))
    report += _report_earlier(kept, unused, versions, installed.python)
    report += [("read", f"{file} as {encoding}") for file, encoding in named.encodings.items()]
    report += _report_left_out(named, requirements.keys())

    warnings = [*draft.warnings, *_describe_unknown(imports, installed, {*requirements, *pinned})]
    return dataclasses.replace(draft, text=text, report=report, warnings=warnings)


def _report_earlier(
    kept: Sequence[Requirement], unused: Sequence[str], versions: Mapping[str, str], python: str
) -> Iterator[tuple[str, str]]:
    """Yield the summary's lines on the copied study's packages. Its author may have chosen them, so they stay."""
    for requirement in kept:
        version = versions.get(requirement.name)
        if version and requirement.is_exact and not satisfies(version, requirement.specifier):
            yield "kept", f"{requirement.label}, although {python} has {version}; --python records its versions"
    if unused:
        yield "kept", f"{', '.join(unused)}: no import was found; remove needless ones in [task.requirements]"


def _report_left_out(named: NamedPackages, listed: Set[str]) -> Iterator[tuple[str, str]]:
    if named.own:
        names = ", ".join(sorted(set(named.own)))
        yield "left out", f"{names}: each site keeps its own version, unless [task.packages] requires one"
    if excluded := sorted(set(named.excluded) - listed):
        yield "left out", f"{', '.join(excluded)}: the marker does not hold for Linux with this Python"
    if named.options:
        yield "left out", f"{'; '.join(named.options)}: sites install from their own index, without -e or pip's options"


def _with_installed_version(requirement: Requirement, versions: Mapping[str, str]) -> Requirement:
    version, _, _ = versions.get(requirement.name, "").partition("+")
    if requirement.name in _FOLLOWS_TORCH:
        return dataclasses.replace(requirement, specifier="")
    if requirement.specifier or not re.fullmatch(PUBLIC_VERSION, version):
        return requirement
    return dataclasses.replace(requirement, specifier=f"=={version}")


def _with_table(text: str, table: Mapping[str, str]) -> str:
    earlier = tomllib.loads(text)["task"].get("requirements", {})
    if earlier == table:
        return text
    values: dict[str, str | None] = dict.fromkeys(earlier)  # None removes a key
    values.update(table)
    return with_keys(text, "task.requirements", values)


def _describe_unknown(imports: Sequence[Import], installed: Installed, listed: set[str]) -> Iterator[str]:
    """Yield warnings about the imported modules for which the study may have no package."""
    missing: dict[str, str] = {}
    local: dict[str, str] = {}
    for found in imports:
        if found.is_optional or normalize_name(found.top_level) in listed:
            continue
        if found.module not in installed.providers:
            missing.setdefault(found.top_level, f"{found.top_level} (in {found.path})")
        elif not installed.providers[found.module]:
            local.setdefault(found.top_level, f"{found.top_level} (in {found.path})")

    if missing:
        cause = installed.error or f"{installed.python} lacks them"
        text = f"the packages of these imports are unknown, because {cause}: {', '.join(missing.values())}. "
        provided = {normalize_name(name) for names in installed.providers.values() for name in names}
        if unmatched := listed - provided - {normalize_name(found.top_level) for found in imports}:
            text += f"Ignore this if they come with {', '.join(sorted(unmatched)[:5])}, or another listed package. "
        yield (
            f"{text}So that sites can install them, repeat this command (study new needs --force) with "
            "--package NAME==VERSION, --requirements FILE, or --python and the interpreter in which the code runs."
        )
    if local:
        yield (
            f"these imports were not installed from an index, and are not recorded: {', '.join(local.values())}. "
            "Put their code into the bundle, or name a package that the sites' index has with --package."
        )
