"""Ranks studies by one metric, and says whether their samples support the order.

The sites share no predictions by row, so there is no paired test. Intervals that don't overlap are a stricter rule.
"""

from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from appliance.common.absence_reasons import format_names
from appliance.protocol.metrics import BUILTIN_METRICS, REGRESSION_METRICS, MetricDirection
from appliance.protocol.study import Study
from appliance.sdk.views.comparison import Ranking
from appliance.sdk.views.data import compare_validation_sets
from appliance.sdk.views.studies import StudyDetails
from appliance.sdk.views.summary import CUSTOM_PREFIX, THRESHOLD_METRICS, Estimate, metric_key
from appliance.task_types.registry import task_type

_DIRECTIONS: dict[str, MetricDirection] = {
    **BUILTIN_METRICS,
    "sensitivity": "higher",
    "specificity": "higher",
    "precision": "higher",
    "calibration_error": "lower",
    # A prediction interval's coverage is best at its nominal level, so it has no direction.
    **{CUSTOM_PREFIX + name: REGRESSION_METRICS[name] for name in ("R2", "absolute error", "RMSE")},
}


class Metric(NamedTuple):
    """A key of ``ResultSummary.metrics``, its label, and its direction; None if no direction is known to be better."""

    key: str
    label: str
    better: MetricDirection | None


def find_direction(key: str, studies: Sequence[StudyDetails]) -> MetricDirection | None:
    """Return in which direction a metric is better. Only a study that monitors a custom metric declares that."""
    declared = {details.view.better for details in studies if metric_key(details.view.watch) == key}
    if len(declared) > 1:
        return None
    return declared.pop() if declared else _DIRECTIONS.get(key)


def rank(metric: Metric, letter: str, studies: Sequence[StudyDetails], estimates: Mapping[str, Estimate]) -> Ranking:
    """Rank the studies of the validation set ``letter``. ``estimates`` has the metric of those that have a value."""
    names = [details.view.name for details in studies]
    if len(studies) == 1:
        return Ranking(validation_set=letter, studies=names)

    valued = [details for details in studies if details.view.name in estimates]
    lacking = [name for name in names if name not in estimates]
    caveats = list(_find_caveats(metric, valued, estimates))
    if lacking:
        caveats.append(f"There is no {_in_sentence(metric.label)} for {format_names(lacking)}.")
    if obstacle := _find_obstacle(metric, valued):
        return Ranking(validation_set=letter, studies=names, verdict=obstacle, caveats=caveats)

    order = sorted(estimates, key=lambda name: estimates[name].value, reverse=metric.better == "higher")
    ordered = [*order, *lacking]
    best = [name for name in order if _has_same_digits(estimates[name], estimates[order[0]])]
    if len(best) == len(order):
        verdict = f"The studies have the same {_in_sentence(metric.label)}."
        return Ranking(validation_set=letter, studies=ordered, verdict=verdict, caveats=caveats)

    conclusion, is_clear = _conclude(order, best, estimates, has_caveats=bool(caveats))
    verb = "has" if len(best) == 1 else "have"
    extreme = "highest" if metric.better == "higher" else "lowest"
    verdict = f"{format_names(best)} {verb} the {extreme} {_in_sentence(metric.label)}. {conclusion}"
    return Ranking(
        validation_set=letter, studies=ordered, best=best, is_clear=is_clear, verdict=verdict, caveats=caveats
    )


def _in_sentence(label: str) -> str:
    return label.lower() if label == label.capitalize() and label[1:].islower() else label


def _has_same_digits(first: Estimate, second: Estimate) -> bool:
    return first.text.partition(" ")[0] == second.text.partition(" ")[0]


def _conclude(
    order: Sequence[str], best: Sequence[str], estimates: Mapping[str, Estimate], *, has_caveats: bool
) -> tuple[str, bool]:
    """Return what the intervals say about the first study, and whether it is clearly the best."""
    if any(estimate.noise_margin for estimate in estimates.values()):
        return "Values with DP noise have no confidence interval, so the difference may be noise or chance.", False

    intervals = {}
    for name, estimate in estimates.items():
        if estimate.lower is not None and estimate.upper is not None:
            intervals[name] = estimate.lower, estimate.upper
    if not intervals:
        return "The sites' reports give no interval for this metric, so the difference may be chance.", False
    if lacking := estimates.keys() - intervals.keys():
        return f"There is no interval for {format_names(lacking)}, so the difference may be chance.", False

    first, *others = order
    lower, upper = intervals[first]
    overlapping = [name for name in others if intervals[name][0] <= upper and lower <= intervals[name][1]]
    if len(best) > 1:
        return "These samples show no single winner.", False
    if overlapping:
        those = "that" if len(overlapping) == 1 else "those"
        return f"Its 95 % interval overlaps {those} of {format_names(overlapping)}, so there is no clear winner.", False
    if has_caveats:
        return "Its 95 % interval overlaps no other, but the comparison has limits.", False
    return "Its 95 % interval overlaps no other, so it is the best on these rows.", True


def _find_obstacle(metric: Metric, studies: Sequence[StudyDetails]) -> str:
    """Return why the studies that have a value can't be ranked; otherwise an empty string."""
    if len(studies) < 2:
        return f"Fewer than two studies have the {_in_sentence(metric.label)}, so they are not ranked by it."
    if metric.better is None:
        return f"The studies are not ranked by {_in_sentence(metric.label)}: no direction is known to be better."

    weights = {repr(details.study.task.options.get("class_weights")) for details in studies}
    if metric.key == "loss" and len(weights) > 1:
        return "The class weights differ, and the loss depends on them, so it ranks nothing. Compare the AUROC instead."
    return ""


def _find_caveats(metric: Metric, studies: Sequence[StudyDetails], estimates: Mapping[str, Estimate]) -> Iterator[str]:
    if len(studies) < 2:
        return
    if note := compare_validation_sets([details.view.data.validation_set for details in studies]):
        yield note

    # Intervals come from statistics that p2pfl-node computes itself, in the same way for any code.
    tasks = [_evaluating_settings(details).task for details in studies]
    definitions = {(task.name, type(task_type(task)), task.code_digest) for task in tasks}
    is_defined_by_task = metric.key == "loss" or any(not estimate.method for estimate in estimates.values())
    if len(definitions) > 1 and is_defined_by_task:
        yield f"The tasks or their code differ, and may define the {_in_sentence(metric.label)} differently."
    if metric.key in THRESHOLD_METRICS and len({task.threshold for task in tasks}) > 1:
        yield f"The decision thresholds differ, and the {_in_sentence(metric.label)} depends on them."

    for details in studies:
        if details.view.data.amended_at:
            revision = max(details.view.data.amended_at.values())
            yield (
                f"Revision {revision} changed the code, the arguments or the sites of {details.view.name}, so its "
                "metrics may have changed their meaning, and its present settings did not train all of its rounds."
            )
    if unfinished := [details.view.name for details in studies if details.view.state != "finished"]:
        verb = "has" if len(unfinished) == 1 else "have"
        yield f"{format_names(unfinished)} {verb} not finished, so the order may still change."


def _evaluating_settings(details: StudyDetails) -> Study:
    """Return the settings of the revision under which the sites have evaluated the best model."""
    best = details.view.best
    for revision in reversed(details.revisions):
        if best is not None and revision.base_version <= best.version:
            return revision.study
    return details.study
