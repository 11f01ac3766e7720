"""Describes the sites and rounds that have trained a model, in its study and in the earlier studies of its chain."""

from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from appliance.common.absence_reasons import format_names
from appliance.common.ids import NodeName, Version
from appliance.protocol.study import STUDY_REF_PREFIX
from appliance.sdk.compare.variants import start_of
from appliance.sdk.methods import model
from appliance.sdk.methods.revisions import describe_revision, describe_script
from appliance.sdk.views.methods import Fact
from appliance.sdk.views.studies import StudyDetails
from appliance.site.work_orders import UNKNOWN_ORIGIN
from appliance.task_types.registry import task_type


class EarlierStudy(NamedTuple):
    """A study from which a model descends.

    Attributes:
        name, details: None if the study was deleted. The next study still knows the name, unless it was deleted too.
        sites: the sites whose updates may be in its models.
        version, round: the model that the next study began with, and its training round; None if unknown.
    """

    name: str | None
    details: StudyDetails | None
    sites: list[NodeName]
    version: Version | None
    round: int | None


def find_chain(details: StudyDetails, studies: Mapping[str, StudyDetails]) -> list[EarlierStudy]:
    """Return the recorded studies from which a study's initial model descends, newest first."""
    chain = []
    later: StudyDetails | None = details
    for start, sites in details.origins.items():
        if start in (start_of(details), UNKNOWN_ORIGIN):
            continue

        found = studies.get(start)
        earlier = EarlierStudy(name=None, details=found, sites=sites, version=None, round=None)
        if later is not None:
            earlier = earlier._replace(name=later.source_study, version=later.source_version, round=later.source_round)
        if found is not None:
            earlier = earlier._replace(name=found.study.name)
        chain.append(earlier)
        later = found
    return chain


def run_facts(details: StudyDetails) -> Iterator[Fact]:
    """Yield the rounds that a training has completed, and each site's part in them."""
    yield "Trained rounds", f"{details.view.trained_rounds:,} in this study"

    sites_by_part: dict[str, list[NodeName]] = {}
    for site, participation in details.view.participation.items():
        sites_by_part.setdefault(participation.summary, []).append(site)
    if sites_by_part:
        yield "Sites", "; ".join(f"{format_names(sites)} {part}" for part, sites in sites_by_part.items())


def describe_sums(details: StudyDetails) -> str:
    """Return which totals the script got from ``federated_sum``; empty if it got none."""
    sums = details.sums
    if sums is None or not sums.count or not sums.sites:
        return ""

    calls = "one call" if sums.count == 1 else f"{sums.count:,} calls"
    when = "before the evaluation" if details.study.is_evaluation_only else "before training"
    sites = format_names(sums.sites)
    return f"the script used exact totals, summed over {sites} {when} ({calls} of federated_sum)"


def chain_facts(details: StudyDetails, chain: Sequence[EarlierStudy]) -> Iterator[Fact]:
    """Yield the start of the chain and its studies, oldest first. A study without an initial model has no chain."""
    if details.study.initial is None or not details.origins:  # a proposal has no origins yet
        return

    yield "First model", _describe_beginning(details, chain)
    for number, earlier in enumerate(reversed(chain), start=1):
        label = f"Earlier study {number}"
        if earlier.details is None:
            yield label, _describe_deleted(earlier)
        else:
            yield from _earlier_facts(label, earlier, earlier.details)
    if chain:
        yield "Rounds before this study", _describe_earlier_rounds(details, chain)


def untrained_site_facts(details: StudyDetails) -> Iterator[Fact]:
    """Yield the study's sites whose updates are neither in its models nor in those of an earlier study."""
    has_begun = details.view.best is not None or details.view.trained_rounds > 0
    if not details.origins or not has_begun:
        return

    trained = {site for sites in details.origins.values() for site in sites}
    untrained = {*details.view.sites, *details.view.participation} - trained
    if not untrained:
        return

    where = "in this cluster"
    if details.view.data.begins_with_file:
        where = "in this cluster, after it began as a file"
    elif UNKNOWN_ORIGIN in details.origins:
        where = "in any study that is on record"
    yield "Sites that never trained", f"{format_names(untrained)} did not train the model {where}"


def _describe_beginning(details: StudyDetails, chain: Sequence[EarlierStudy]) -> str:
    if details.view.data.begins_with_file:
        return "from a file; how and where it was trained is unknown"
    if chain and UNKNOWN_ORIGIN not in details.origins:
        return "created by the task or the script of earlier study 1"

    oldest = chain[-1].details if chain else details
    initial = "" if oldest is None else oldest.study.initial or ""
    if initial.startswith(STUDY_REF_PREFIX):
        return f"from the study {initial.removeprefix(STUDY_REF_PREFIX)}, whose training is not on record"
    return "unknown: it came from a file, or from a study that is not on record"


def _describe_deleted(earlier: EarlierStudy) -> str:
    name = earlier.name or "a study of unknown name"
    return f"{name}, which was deleted, so its rounds, code and arguments are unknown; {_describe_sites(earlier)}"


def _describe_sites(earlier: EarlierStudy) -> str:
    return f"trained at {format_names(earlier.sites)}" if earlier.sites else "no site trained"


def _earlier_facts(label: str, earlier: EarlierStudy, details: StudyDetails) -> Iterator[Fact]:
    study = details.study
    if study.is_evaluation_only:
        yield label, f"{study.name}, which only evaluated the model"
        return

    parts = [f"{study.name}; {_describe_passed_model(earlier, details)}", _describe_sites(earlier)]
    if sums := describe_sums(details):
        parts.append(sums)
    revisions = details.revisions
    if earlier.version is not None:  # a later amendment has not trained the model that was passed on
        revisions = [each for each in revisions if each.number == 1 or each.base_version < earlier.version]
    if len(revisions) > 1:
        yield label, "; ".join(parts)
        for revision in revisions:
            yield f"{label}, revision {revision.number}", describe_revision(revision)
        return

    if revisions:
        study = revisions[0].study
    if script := describe_script(study):
        parts.append(f"script: {script}")
    else:
        parts.append(f"task: {study.task.name}")
    if study.trains_weights and not task_type(study.task).runs_program:
        parts.append(model.describe_local_training(study))
    yield label, "; ".join(parts)


def _describe_passed_model(earlier: EarlierStudy, details: StudyDetails) -> str:
    rounds = details.view.trained_rounds
    if earlier.round is not None:
        return f"the model after round {earlier.round:,} of {rounds:,} was used (version {earlier.version})"

    used = "an unknown version" if earlier.version is None else f"version {earlier.version}"
    return f"{used} was used; trained rounds: {rounds:,}"


def _describe_earlier_rounds(details: StudyDetails, chain: Sequence[EarlierStudy]) -> str:
    total = 0
    is_complete = UNKNOWN_ORIGIN not in details.origins or details.view.data.begins_with_file
    for earlier in chain:
        if earlier.details is not None and earlier.details.study.is_evaluation_only:
            continue
        if earlier.details is None or earlier.round is None:
            is_complete = False
        else:
            total += earlier.round

    if is_complete:
        return f"{total:,} since the first model"
    return f"at least {total:,}; the others are unknown" if total else "unknown"


def chain_digests(chain: Sequence[EarlierStudy]) -> Iterator[Fact]:
    """Yield the digests of the earlier studies that still exist, and of their code."""
    for number, earlier in enumerate(reversed(chain), start=1):
        if earlier.details is None:
            continue

        revisions = earlier.details.revisions
        for revision in revisions:
            label = f"earlier study {number}"
            if len(revisions) > 1:
                label += f", revision {revision.number}"
            yield label.capitalize(), revision.digest
            if code := revision.study.task.code_digest:
                yield f"Code of {label}", code
