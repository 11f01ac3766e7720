"""The names ``best`` and ``latest``, which stand for a model version."""

from typing import Literal, get_args

from appliance.common.errors import OperatorError
from appliance.common.ids import StudyName, Version
from appliance.sdk.views.models import LineageEntry
from appliance.sdk.views.studies import StudyView

VersionAlias = Literal["best", "latest"]
VERSION_ALIASES: tuple[str, ...] = get_args(VersionAlias)


def default_study(lineage: list[LineageEntry]) -> StudyName:
    """Return the study of the default lineage: the most recently trained study. Raises OperatorError."""
    if not lineage:
        raise OperatorError(
            "no study has trained yet, or the last one to train was deleted", remedy="see p2pfl-node study list"
        )
    return lineage[-1].study


def require_training(study: StudyView) -> None:
    """Raise OperatorError if a study is an analysis."""
    if study.is_analysis:
        raise OperatorError(
            f"the study {study.name} is an analysis, which has no models or metrics",
            remedy=f"see p2pfl-node study result {study.name}",
        )


def resolve_alias(alias: str, study: StudyView) -> Version:
    """Return the version of a study's best or latest model. Raises OperatorError if it has none."""
    if alias not in VERSION_ALIASES:
        raise OperatorError(f"{alias!r} is not a version", remedy="use an integer, best or latest")
    require_training(study)
    if study.model is None:
        raise OperatorError(f"the study {study.name} has no model yet: it {study.text}")

    if alias == "latest" or study.is_without_metrics:
        return study.model.version
    if study.best is not None:
        return study.best.version

    if study.state == "finished":
        cause = "training changed no weight" if study.has_unchanged_weights else "no trained model was evaluated"
        raise OperatorError(f"the study {study.name} has no best model: {cause}", remedy="use latest")
    if study.state == "paused":
        remedy = study.command
    else:
        remedy = f"p2pfl-node study wait {study.name}"
    raise OperatorError(
        f"the study {study.name} has no best model yet: no trained model was evaluated",
        remedy=f"use latest, or run {remedy}",
    )


def describe_version(requested: Version | str, entry: LineageEntry) -> str:
    """Return a text such as "version 7", or "version 7 (the best of loans)" if it was requested by name."""
    if requested == "best" and entry.metrics is None:
        requested = "latest"  # the study has no metrics
    if isinstance(requested, str):
        return f"version {entry.version} (the {requested} of {entry.study})"
    return f"version {entry.version}"
