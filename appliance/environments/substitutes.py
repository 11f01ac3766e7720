"""Chooses other versions where pip can't install the recorded ones. Only a pin insists on its version."""

import dataclasses
import logging
import re
from collections.abc import Collection, Sequence

from appliance.common.wrapping import format_warning
from appliance.environments.pip_process import Pip, PipError, find_rejection
from appliance.protocol.requirements import PUBLIC_VERSION, Requirement, normalize_name
from appliance.study_setup.prepared_environment import InstalledPackage
from appliance.trainer.programs.versions import satisfies

_NOT_FOUND = re.compile(r"satisfies the requirement ([\w.-]+)\S* \(from versions: (.*)\)")
_CONFLICT = re.compile(
    r"Cannot install (.+) because|\(from (\S+)\) \(from versions|'(\S+)' requires a different Python"
)

log = logging.getLogger(__name__)


def resolve_with_substitutes(
    pip: Pip, requirements: Sequence[Requirement], kept: dict[str, str], installed: Collection[str]
) -> list[InstalledPackage]:
    """Return the wheels that the base interpreter lacks, which has the packages ``installed``. Raises OperatorError."""
    wanted = {requirement.name: requirement for requirement in requirements}
    while True:  # a package's specifier changes at most twice: to another available version, and to any
        try:
            return pip.resolve([requirement.text for requirement in wanted.values()], kept)
        except PipError as error:
            flexible = {name: each for name, each in wanted.items() if each.specifier and not each.is_pin}
            substitute = _find_substitute(error.output, flexible, installed)
            if substitute is None:
                raise
            notice = _describe_substitution(wanted[substitute.name], error.output)
            log.warning("%s", format_warning(notice))

        if wanted[substitute.name] not in requirements:
            substitute = dataclasses.replace(substitute, specifier="")
        wanted[substitute.name] = substitute


def _describe_substitution(requirement: Requirement, output: str) -> str:
    missing = _NOT_FOUND.search(output)
    if missing is None:
        return f"{requirement.label} does not fit this site's Python or PyTorch, or another package; trying any version"
    if rejection := find_rejection(output):
        return f"pip can't use the wheel of {requirement.label} ({rejection}); trying another version"
    if missing[2] == "none":
        return (
            f"pip finds no wheel of {requirement.name} at all, so this site keeps its own version. "
            "If the index should have it, check that the index answers"
        )
    return f"pip finds no wheel of {requirement.label}; trying another version"


def _find_substitute(output: str, flexible: dict[str, Requirement], installed: Collection[str]) -> Requirement | None:
    """Return what to try instead of the requirement that pip blames; None if no other version can help."""
    if missing := _NOT_FOUND.search(output):
        requirement = flexible.get(normalize_name(missing[1]))
        if requirement is None:
            return None

        # pip also lists the versions whose wheels it has just rejected.
        listed = [version for version in missing[2].split(", ") if re.fullmatch(PUBLIC_VERSION, version)]
        available = [version for version in listed if not satisfies(version, requirement.specifier)]
        if requirement.name in installed:
            return dataclasses.replace(requirement, specifier="")
        if not available:  # the index has no other version, or does not answer
            return None
        return dataclasses.replace(requirement, specifier=_choose_nearest(requirement, available))

    if conflict := _CONFLICT.search(output):
        for word in re.findall(r"[\w.-]+", "".join(conflict.groups(default=""))):
            if requirement := flexible.get(normalize_name(word)):
                return dataclasses.replace(requirement, specifier="")
    return None


def _choose_nearest(requirement: Requirement, available: list[str]) -> str:
    """Return a specifier for the nearest of these ascending versions: of the same series, and older if possible."""
    if not requirement.is_exact:
        return ""

    candidates = [version for version in available if not re.search("a|b|rc|dev", version)] or available
    numbers = requirement.version.split(".")
    for length in (1, 2):
        series = [version for version in candidates if version.split(".")[:length] == numbers[:length]]
        candidates = series or candidates

    if older := [version for version in candidates if satisfies(version, f"<={requirement.version}")]:
        return f"=={older[-1]}"
    return f"=={candidates[0]}"
