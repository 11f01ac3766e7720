"""Fetches all that the report of a model needs from the node."""

import shlex
import urllib.parse
from dataclasses import dataclass
from typing import Any

import msgspec

from appliance.cli.shared.options import PROGRAM
from appliance.common.errors import NodeGoneError, OperatorError
from appliance.common.ids import Version
from appliance.sdk.client import LONG_TIMEOUT_S, NodeApi
from appliance.sdk.methods.builder import describe_methods
from appliance.sdk.views.importance import Importance
from appliance.sdk.views.methods import Methods
from appliance.sdk.views.models import EvaluationView, LineageEntry
from appliance.sdk.views.studies import StudyDetails, StudyView
from appliance.sdk.views.summary import ResultSummary

_MAX_ATTEMPTS = 5


@dataclass(frozen=True, slots=True, kw_only=True)
class ModelResult:
    """The node's responses about one best model.

    Attributes:
        curves: the response of ``/v1/curves``.
        other_versions: the versions that were evaluated on other rows than the best model.
        importance: None unless the model consists of trees, and this node stores it.
    """

    details: StudyDetails
    summary: ResultSummary
    methods: Methods
    best: EvaluationView
    curves: list[dict[str, Any]]
    other_versions: frozenset[Version]
    importance: Importance | None

    @property
    def withholds_total(self) -> bool:
        """Whether the pooled metrics would reveal a site's small class."""
        return self.summary.groups[-1].is_withheld

    @property
    def lacks_importance(self) -> bool:
        return self.details.study.kind.sums_histograms and self.importance is None


def fetch_summary(api: NodeApi, view: StudyView) -> ResultSummary:
    """Return the summary of a study's best model. Raises OperatorError if there is no such model."""
    summary = api.summary(view.name)
    if summary.version is not None:
        return summary

    if view.is_without_metrics:
        raise OperatorError(
            f"the study {view.name} has no figures, because its script shares no metrics",
            remedy="for its model, run",
            command=[PROGRAM, "model", "export", "latest", "--study", view.name, "--out", f"{view.name}.safetensors"],
        )
    if view.state == "finished":
        cause = "training changed no weight" if view.has_unchanged_weights else "it ended without an evaluated model"
        command = [PROGRAM, "study", "show", view.name]
        raise OperatorError(f"the study {view.name} has no result, because {cause}", remedy="see", command=command)

    command = shlex.split(view.command) or [PROGRAM, "study", "wait", view.name]
    raise OperatorError(
        f"the study {view.name} has no evaluated model yet ({view.phrase})", remedy="run", command=command
    )


def fetch_model_result(api: NodeApi, name: str) -> ModelResult:
    """Return the result of a study's best model, even if the study still trains. Raises OperatorError."""
    query = urllib.parse.urlencode({"study": name})
    for _ in range(_MAX_ATTEMPTS):
        details = api.study(name, archived=True)
        summary = fetch_summary(api, details.view)
        best = details.view.best
        if best is None or best.version != summary.version:
            continue  # the best model changed between the requests

        lineage = api.lineage(name)
        curves = msgspec.json.decode(api.get(f"/v1/curves?{query}", LONG_TIMEOUT_S))
        importance = None
        if details.study.kind.sums_histograms:
            importance = _fetch_importance(api, query)

        other_versions = _find_other_versions(curves, lineage, best)
        return ModelResult(
            details=details,
            summary=summary,
            methods=describe_methods(details, api.studies(archived=True), api.summary),
            best=best,
            curves=curves,
            other_versions=other_versions,
            importance=importance,
        )

    raise OperatorError(
        f"the best model of {name} keeps changing", remedy="try again after", command=[PROGRAM, "study", "wait", name]
    )


def _find_other_versions(
    curves: list[dict[str, Any]], lineage: list[LineageEntry], best: EvaluationView
) -> frozenset[Version]:
    """Return the plotted versions that are not known to have the best model's number of validation rows."""
    if best.margins:
        return frozenset()  # noisy counts don't identify a validation set, and noisy metrics reveal no count

    plotted = {point["version"] for point in curves if point.get("metrics")}
    comparable = {entry.version for entry in lineage if entry.metrics and entry.metrics.samples == best.metrics.samples}
    return frozenset(plotted - comparable)


def _fetch_importance(api: NodeApi, query: str) -> Importance | None:
    try:
        content = api.get(f"/v1/importance?{query}", LONG_TIMEOUT_S)
    except NodeGoneError:
        raise
    except OperatorError:
        return None  # the command reports the omission
    return msgspec.json.decode(content, type=Importance)
