"""Training, the default kind of study: the sites train or evaluate a model."""

from collections.abc import Iterator
from typing import TYPE_CHECKING

from appliance.protocol.metrics import BUILTIN_METRICS, display_metric_names
from appliance.protocol.study_kinds.kind import StudyKind

if TYPE_CHECKING:
    from appliance.protocol.study import InitialModel, Study


def _find_errors(study: "Study") -> Iterator[str]:
    sites = study.privacy.sites or ()
    if len(set(sites)) < len(sites):
        yield "privacy.sites: names a site twice"
    if not all(map(study.includes, study.validation_sites)):
        yield "rounds.validation_only: names a site that is not in privacy.sites"


def _find_initial_error(study: "Study", initial: "InitialModel") -> str:
    if study.is_evaluation_only and initial.columns:
        return "initial: this model is untrained, so it can't be evaluated"
    watch = study.rounds.watch
    available = [
        "loss",
        *(BUILTIN_METRICS if initial.classes else ("accuracy",)),
        *display_metric_names(initial.metrics),
    ]
    if watch in available:
        return ""
    return f"rounds.watch: the task {study.task.name} has no {watch}; it has {', '.join(dict.fromkeys(available))}"


TRAINING = StudyKind(
    name="training",
    protocol=1,
    has_model=True,
    needs_all_sites=False,
    runs_between_rounds=False,
    verb="train",
    version_noun="model",
    find_errors=_find_errors,
    find_initial_error=_find_initial_error,
)
