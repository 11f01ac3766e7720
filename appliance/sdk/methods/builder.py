"""Describes a study's methods from its settings."""

import contextlib
from collections.abc import Iterator

from appliance.common.errors import OperatorError
from appliance.protocol.requirements import recorded_requirements
from appliance.protocol.study import Study
from appliance.sdk.methods import data, model
from appliance.sdk.methods.privacy import privacy_facts
from appliance.sdk.methods.revisions import describe_script, revision_digests, revision_facts
from appliance.sdk.views.methods import Fact, Methods
from appliance.sdk.views.studies import StudyDetails
from appliance.task_types.image_options import parse_image_options
from appliance.task_types.registry import task_type
from appliance.task_types.tabular_options import parse_options


def describe_methods(details: StudyDetails) -> Methods:
    """Return a study's methods. It never raises, although another member may have committed invalid options."""
    study = details.study
    digests = list(_digests(details))
    if not study.kind.has_model:
        return Methods(digests=digests)

    try:
        task = _describe_task(study)
    except OperatorError:
        task = _undescribed_task("unknown, because the study's options are invalid")

    return Methods(
        cohort=[("Dataset", study.task.data), *task.cohort],
        split=[*data.evaluation_facts(study), *task.split, *data.site_split_facts(study)],
        predictors=task.predictors,
        model=list(_model_facts(details, task)),
        privacy=list(privacy_facts(details)),
        digests=digests,
    )


def _model_facts(details: StudyDetails, task: Methods) -> Iterator[Fact]:
    study = details.study
    if study.is_evaluation_only and details.source_version is not None:
        yield "Evaluated model", f"version {details.source_version} of the study {details.source_study}"
        yield from _source_facts(details.source_settings, task)
    else:
        yield from task.model
        if len(details.revisions) > 1:
            yield from revision_facts(details.revisions)
        elif script := describe_script(study):
            yield "Script", script
        earlier_rounds = details.revisions[-1].first_round - 1 if details.revisions else 0
        yield from model.training_facts(study, earlier_rounds)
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

    return _undescribed_task(f"defined by the code of the task {study.task.name}")


def _undescribed_task(text: str) -> Methods:
    return Methods(
        cohort=[("Rows, outcome and predictors", text)], split=[("Validation set", text)], model=[("Type", text)]
    )


def _digests(details: StudyDetails) -> Iterator[Fact]:
    task = details.study.task
    yield "Study", details.digest
    if len(details.revisions) > 1:
        yield from revision_digests(details.revisions)
    if details.initial_model is not None and details.study.kind.has_model:
        yield "Initial model", details.initial_model
    if details.source_model is not None:
        yield "Model of the earlier study, from which the initial model was made", details.source_model

    if task.code_digest:
        yield "Code", task.code_digest
    elif task.is_built_in:
        yield "Code", "built into p2pfl-node"
    else:
        yield "Code", "not recorded; each site runs its own copy"

    for name, digest in task.files.items():
        yield f"File {name}", digest
    for name, version in task.packages.items():
        yield f"Package {name}", version
    for requirement in recorded_requirements(task):
        yield f"Package {requirement.key}, as recorded by the author", requirement.version or "any version"
