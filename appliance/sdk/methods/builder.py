"""Describes a study's methods from its settings, and from the studies that are related to it."""

import contextlib
from collections.abc import Collection, Iterator, Sequence

from msgspec.structs import replace

from appliance.common.errors import OperatorError
from appliance.protocol.amendment_rules import has_bundled_script
from appliance.protocol.study import Study
from appliance.sdk.compare.builder import ReadSummary
from appliance.sdk.compare.variants import by_start, find_variants
from appliance.sdk.methods import data, model
from appliance.sdk.methods.chain import (
    EarlierStudy,
    chain_digests,
    chain_facts,
    describe_sums,
    find_chain,
    run_facts,
    untrained_site_facts,
)
from appliance.sdk.methods.privacy import privacy_facts
from appliance.sdk.methods.revisions import describe_script, revision_digests, revision_facts
from appliance.sdk.methods.software import describe_packages, package_facts, software_facts
from appliance.sdk.methods.variants import count_variants, variant_facts
from appliance.sdk.views.methods import Fact, Methods
from appliance.sdk.views.studies import StudyDetails
from appliance.task_types.image_options import parse_image_options
from appliance.task_types.registry import task_type
from appliance.task_types.tabular_options import parse_options


def describe_methods(
    details: StudyDetails, studies: Collection[StudyDetails] = (), read_summary: ReadSummary | None = None
) -> Methods:
    """Return a study's methods. It never raises, although another member may have committed invalid options.

    Args:
        studies: the cluster's studies and this site's archived ones. An earlier study that they lack counts as deleted.
        read_summary: without it, the methods say nothing about variants.
    """
    study = details.study
    digests = list(_digests(details))
    if not study.kind.has_model:
        return Methods(digests=[*digests, *package_facts(details)])

    try:
        task = _describe_task(study)
    except OperatorError:
        task = _undescribed_task("unknown, because the study's options are invalid")

    chain = find_chain(details, by_start(studies))
    trainings = _find_trainings(details, chain)
    variants: list[Fact] = []
    if trainings and read_summary is not None:
        variants += variant_facts(trainings[0], studies, read_summary)
        for earlier in trainings[1:]:
            variants += count_variants(earlier, studies)

    has_variants = bool(variants) and bool(find_variants(trainings[0], studies))
    return Methods(
        cohort=[("Dataset", study.task.data), *task.cohort],
        split=[*data.evaluation_facts(study), *task.split, *data.site_split_facts(study)],
        predictors=task.predictors,
        model=list(_model_facts(details, task)),
        privacy=list(privacy_facts(details)),
        digests=[*digests, *chain_digests(chain)],
        chain=[*chain_facts(details, chain), *untrained_site_facts(details)],
        variants=variants,
        software=[*software_facts(details), *_earlier_software_facts(chain)],
        has_arguments=has_variants or any(map(_has_arguments, [details, *trainings])),
    )


def describe_simulated_methods(details: StudyDetails) -> Methods:
    """Return the methods of a simulation. It has no other studies, and its sites report no versions."""
    software = [("Packages", f"{describe_packages(details.study)}; the versions in this simulation are not recorded")]
    return replace(describe_methods(details), chain=[], software=software)


def _find_trainings(details: StudyDetails, chain: Sequence[EarlierStudy]) -> list[StudyDetails]:
    """Return the studies that have trained the model and still exist, newest first."""
    existing = [details, *(earlier.details for earlier in chain if earlier.details is not None)]
    return [each for each in existing if not each.study.is_evaluation_only]


def _has_arguments(details: StudyDetails) -> bool:
    settings = [details.study, *(revision.study for revision in details.revisions)]
    return any(task_type(study.task).script_arguments for study in settings)


def _earlier_software_facts(chain: Sequence[EarlierStudy]) -> Iterator[Fact]:
    for number, earlier in enumerate(reversed(chain), start=1):
        if earlier.details is None:
            yield f"Packages of earlier study {number}", "unknown, because it was deleted"
        elif not earlier.details.study.is_evaluation_only:
            for label, text in package_facts(earlier.details):
                yield f"{label}, earlier study {number}", text


def _model_facts(details: StudyDetails, task: Methods) -> Iterator[Fact]:
    study = details.study
    if study.is_evaluation_only and details.source_version is not None:
        yield "Evaluated model", f"version {details.source_version} of the study {details.source_study}"
        yield from _source_facts(details.source_settings, task)
        if script := describe_script(study):
            yield "Evaluating script", script
    else:
        yield from task.model
        if len(details.revisions) > 1:
            yield from revision_facts(details.revisions)
        elif script := describe_script(study):
            yield "Script", script
        if has_bundled_script(study):
            yield "Hyperparameters", "those in the script's arguments, and otherwise the script's own defaults"
        elif task_type(study.task).runs_script:
            yield "Script", "its name, arguments and hyperparameters are unknown, because each site starts its own copy"
        earlier_rounds = details.revisions[-1].first_round - 1 if details.revisions else 0
        yield from model.training_facts(study, earlier_rounds)
        if not study.is_evaluation_only:
            yield from run_facts(details)
    if sums := describe_sums(details):
        yield "Totals", sums
    if details.norm_limit is not None:
        yield "Norm limit", model.describe_norm_limit(details.norm_limit)

    if study.task.threshold is not None:
        yield "Decision threshold", f"{study.task.threshold:g}"


def _source_facts(source: Study | None, evaluation: Methods) -> list[Fact]:
    """Return how the study ``source`` has trained an evaluated model. None is a study that was deleted."""
    if source is not None:
        with contextlib.suppress(OperatorError):
            return [*_describe_task(source).model, *model.training_facts(source)]
    return [*evaluation.model, ("Training", "in that study, whose settings are not available")]


def _describe_task(study: Study) -> Methods:
    """Return the parts of the methods that depend on the type of task. Raises OperatorError."""
    task = task_type(study.task)
    if task.has_feature_columns:
        options = parse_options(study.task.options)
        return Methods(
            cohort=list(data.table_cohort_facts(options)),
            split=list(data.table_split_facts(options)),
            predictors=data.predictors(options),
            model=list(model.table_model_facts(study, options)),
        )

    if task.source == "images":
        image_options = parse_image_options(study.task)
        return Methods(
            cohort=list(data.image_cohort_facts(image_options)),
            split=list(data.image_split_facts(image_options)),
            model=list(model.image_model_facts(image_options)),
        )

    if has_bundled_script(study):
        return _undescribed_task(f"defined by {study.task.options.get('script')} and its arguments")
    return _undescribed_task(f"defined by the code of the task {study.task.name}")


def _undescribed_task(text: str) -> Methods:
    return Methods(
        cohort=[("Rows, outcome and predictors", text)], split=[("Validation set", text)], model=[("Type", text)]
    )


def _digests(details: StudyDetails) -> Iterator[Fact]:
    task = details.study.task
    is_amended = len(details.revisions) > 1
    if is_amended:
        yield from revision_digests(details.revisions)
    else:
        yield "Study", details.digest
    if details.initial_model is not None and details.study.kind.has_model:
        yield "Initial model", details.initial_model
    if details.source_model is not None:
        yield "Model of the earlier study, from which the initial model was made", details.source_model

    revisions_name_code = is_amended and task.bundle is not None
    if not revisions_name_code:
        yield "Code", _describe_code(details.study)

    for name, digest in task.files.items():
        yield f"File {name}", digest


def _describe_code(study: Study) -> str:
    if study.task.code_digest:
        return study.task.code_digest
    if study.task.is_built_in:
        return "built into p2pfl-node"
    return "not recorded; each site runs its own copy"
