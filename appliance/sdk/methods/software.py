"""Describes the versions of the packages with which the sites ran a study's code."""

from collections.abc import Iterator

from appliance.common.absence_reasons import format_names
from appliance.common.ids import NodeName
from appliance.protocol.data_reports import MAX_REPORTED_PACKAGES
from appliance.protocol.requirements import Requirement, normalize_name, recorded_requirements
from appliance.protocol.study import Study
from appliance.sdk.views.methods import Fact
from appliance.sdk.views.studies import StudyDetails
from appliance.task_types.registry import task_type

_UNKNOWN = "unknown"


def software_facts(details: StudyDetails) -> Iterator[Fact]:
    """Yield each package that the study names, and say that the versions of all others are unknown."""
    yield from package_facts(details)

    task = details.study.task
    named = {*map(normalize_name, task.packages), *(requirement.name for requirement in recorded_requirements(task))}
    others = "Python, p2pfl-node" if "torch" in named else "Python, PyTorch, p2pfl-node"
    yield "Other versions", f"{_UNKNOWN}: the study does not record the sites' {others} or other packages"


def package_facts(details: StudyDetails) -> Iterator[Fact]:
    """Yield the sites' versions of each package that the study names."""
    task = details.study.task
    is_checked = bool(task.bundle) or not task_type(task).runs_program

    for name, version in task.packages.items():
        if is_checked:
            yield f"Package {name}", f"{version}, which the study requires at every site"
        else:
            yield f"Package {name}", f"{_UNKNOWN}; the study requires {version}, but each site starts the script itself"

    for requirement in recorded_requirements(task):
        versions = _describe_site_versions(details, requirement) if is_checked else _UNKNOWN
        yield f"Package {requirement.key}", f"{versions}; the author recorded {requirement.version or 'no version'}"

    for revision in details.revisions[:-1]:
        packages = describe_packages(revision.study)
        if packages != describe_packages(details.study):
            yield f"Packages of revision {revision.number}", f"{packages}; the sites' versions then are {_UNKNOWN}"


def describe_packages(study: Study) -> str:
    """Return the packages as a study's author has stated them."""
    labels = [f"{name} {version}" for name, version in study.task.packages.items()]
    labels += [requirement.label for requirement in recorded_requirements(study.task)]
    return f"the author recorded {', '.join(labels) or 'none'}"


def _describe_site_versions(details: StudyDetails, requirement: Requirement) -> str:
    sites_by_version: dict[str, list[NodeName]] = {}
    for site in _running_sites(details):
        sites_by_version.setdefault(_site_version(details, site, requirement), []).append(site)
    if not sites_by_version:
        return f"{_UNKNOWN}, because no site is known to have run the code"

    text = "; ".join(f"{version} at {format_names(sites)}" for version, sites in sites_by_version.items())
    if len(sites_by_version.keys() - {_UNKNOWN}) > 1:
        return f"the sites differ: {text}"
    return text


def _running_sites(details: StudyDetails) -> list[NodeName]:
    """Return the sites that have sent a result or have reported a version."""
    view = details.view
    sites = {site for site, part in view.participation.items() if part.present or part.unknown}
    sites |= {site for site, data in view.data.sites.items() if data.packages}
    sites |= view.site_results.keys()
    return sorted(sites)


def _site_version(details: StudyDetails, site: NodeName, requirement: Requirement) -> str:
    data = details.view.data.sites.get(site)
    reported = {} if data is None else data.packages
    if requirement.name in reported:
        return reported[requirement.name] or "not installed"

    # A site reports every version but the one that the study states exactly, as far as its report has room.
    has_room = len(reported) < MAX_REPORTED_PACKAGES
    if requirement.is_exact and has_room and _has_run_latest_revision(details, site):
        return requirement.version
    return _UNKNOWN


def _has_run_latest_revision(details: StudyDetails, site: NodeName) -> bool:
    if len(details.revisions) > 1:
        return site in (details.revisions[-1].trained_sites or ())

    participation = details.view.participation.get(site)
    return participation is None or participation.present > 0
