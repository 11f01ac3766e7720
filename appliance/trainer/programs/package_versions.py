"""Compares a site's versions of packages with ``task.requirements``. A difference refuses nothing."""

import re
from collections.abc import Iterator, Mapping, Sequence

from appliance.common.errors import (
    UNLISTED_PACKAGE_REMEDY,
    MissingPackageError,
    OperatorError,
    prepare_command,
    with_study_to_prepare,
)
from appliance.protocol.data_reports import MAX_REPORTED_PACKAGES, MAX_VERSION_LENGTH, VERSION_PATTERN
from appliance.protocol.requirements import recorded_requirements
from appliance.protocol.settings import TaskSettings
from appliance.protocol.study import Study
from appliance.trainer.programs.probe import NOT_INSTALLED, installed_version
from appliance.trainer.programs.versions import satisfies


def versions_here(task: TaskSettings) -> dict[str, str]:
    """Return this interpreter's version of each recorded package."""
    return {requirement.name: installed_version(requirement.name) for requirement in recorded_requirements(task)}


def add_remedy(error: OperatorError, study: Study) -> OperatorError:
    """Return an error with the study's own command, if ``study prepare`` may correct it."""
    if not isinstance(error, MissingPackageError) or not study.task.bundle:
        return with_study_to_prepare(error, study.name)

    if study.task.requirements or study.task.packages:
        remedy = f"{UNLISTED_PACKAGE_REMEDY}; otherwise, install the study's packages"
        return error.with_remedy(remedy, prepare_command(study.name))
    return error.with_remedy(
        "the study lists no packages to install, which its author can add with study new --package"
    )


def describe_absent(task: TaskSettings, versions: Mapping[str, str], missing_modules: Sequence[str]) -> Iterator[str]:
    """Yield each recorded package that is not installed, unless the probe has named a module with its name."""
    for requirement in recorded_requirements(task):
        prefix = f"the module {requirement.name.replace('-', '_')},"
        is_named = any(text.startswith(prefix) for text in missing_modules)
        if versions.get(requirement.name) == NOT_INSTALLED and not is_named:
            yield f"the package {requirement.label}"


def describe_differences(task: TaskSettings, versions: Mapping[str, str]) -> list[str]:
    """Return a notice for each recorded package that is installed in another version."""
    notices = []
    for requirement in recorded_requirements(task):
        installed = versions.get(requirement.name, NOT_INSTALLED)
        if installed != NOT_INSTALLED and requirement.specifier and not satisfies(installed, requirement.specifier):
            notices.append(f"the study records {requirement.label}, but this site has {installed}")
    return notices


def versions_to_report(task: TaskSettings, versions: Mapping[str, str]) -> dict[str, str]:
    """Return the value of ``DataState.packages``. If it has no room for all, the differences come first."""
    differing = {}
    within_range = {}
    for requirement in recorded_requirements(task):
        installed = versions[requirement.name]
        is_met = satisfies(installed, requirement.specifier or ">=0")
        if not is_met:
            differing[requirement.name] = _public_version(installed)
        elif not requirement.is_exact:
            within_range[requirement.name] = _public_version(installed)

    entries = [*differing.items(), *within_range.items()]
    return dict(entries[:MAX_REPORTED_PACKAGES])


def _public_version(installed: str) -> str:
    if installed == NOT_INSTALLED:
        return ""

    version, _, _ = installed.partition("+")
    if len(version) <= MAX_VERSION_LENGTH and re.match(VERSION_PATTERN, version):
        return version
    return "unknown"
