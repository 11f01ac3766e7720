"""The settings with which a study protects a site less than usual.

No text quotes the study's author, who could otherwise push a later text off the screen.
"""

from collections.abc import Iterator

from appliance.common.small_counts import MIN_VALIDATION_SAMPLES
from appliance.protocol.settings import Delivery, Privacy
from appliance.protocol.study import STUDY_REF_PREFIX, Study
from appliance.sdk.review.inputs import Inputs
from appliance.task_types.registry import task_type
from appliance.task_types.script import Script

MAX_USUAL_EPSILON = 8


def unusual_settings(study: Study, inputs: Inputs) -> Iterator[str]:
    """Yield what a reviewer must not overlook, the most serious first; nothing for an ordinary study."""
    if inputs.error:
        yield "Its options are invalid, so refuse it."
    if not study.task.is_built_in:
        yield _describe_code(study)
    if inputs.uses_identifier:
        yield "It uses the column that identifies persons as data."
    if inputs.has_site_estimates:
        yield "All members see this site's own sums and estimates, under its name (site_estimates)."
    if study.computes_last_layer:
        yield "Its last layer is computed from sums, which reveal more than training (last_layer)."

    yield from _weak_aggregation(study)
    yield from weak_differential_privacy(study.privacy)
    if study.kind.has_model:
        yield from _unusual_training(study)


def _describe_code(study: Study) -> str:
    task = study.task
    if task.bundle:
        return "It runs its author's code at this site. Have that code read."
    if task_type(task).is_started_by_site:
        return "This site must start a program for it, which nothing verifies."
    if task.code:
        return "It runs an installed plug-in. Have that code read."
    return "It runs an installed plug-in, without a checksum of its code."


def _weak_aggregation(study: Study) -> Iterator[str]:
    privacy = study.privacy
    if privacy.exchange != "sum":
        yield 'No secure aggregation: the member that leads a round reads what this site sends (exchange "sealed").'
        if study.delivery.window_s < Delivery().window_s:
            yield "Timing may tell the leader who sent it (a lowered window_s)."
    if privacy.trusted_sites:
        yield "It may run with one or two sites, which reveals this site's own numbers to others (trusted_sites)."
    if privacy.lowers_validation_minimum:
        yield (
            f"Metrics can reveal one person's result: min_validation_samples is {privacy.validation_minimum} "
            f"instead of {MIN_VALIDATION_SAMPLES}."
        )


def weak_differential_privacy(privacy: Privacy) -> Iterator[str]:
    if privacy.epsilon is None:
        return
    if privacy.epsilon > MAX_USUAL_EPSILON:
        yield f"Epsilon {privacy.epsilon:g} is weak protection; 1 to {MAX_USUAL_EPSILON} is usual."
    if privacy.delta > Privacy().delta:
        yield f"Delta {privacy.delta:g} weakens the guarantee; {Privacy().delta:.5f} is usual."


def _unusual_training(study: Study) -> Iterator[str]:
    if study.initial and not study.initial.startswith(STUDY_REF_PREFIX):
        yield "Its author supplies the model's weights (initial). The digest does not cover them."
    elif study.initial and not study.is_evaluation_only:
        yield "It continues an earlier model, and adds to what that reveals."
    if study.is_evaluation_only:
        return

    if study.is_endless:
        yield "It has no last round, and trains until it is stopped."
    if study.has_norm_limit:
        yield "A site whose data differs may be scaled down (norm_limit)."
    if study.aggregation.most_drop == 1 and not isinstance(task_type(study.task), Script):
        yield "A worse model is never rolled back (most_drop = 1)."
