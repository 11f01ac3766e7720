"""Builds the comparison of several studies from their details and their summaries."""

from collections.abc import Callable, Sequence
from itertools import combinations
from string import ascii_uppercase
from typing import NamedTuple

from appliance.common.errors import OperatorError
from appliance.sdk.compare.differences import find_differences
from appliance.sdk.compare.ranking import Metric, find_direction, rank
from appliance.sdk.compare.variants import find_variants, target_key
from appliance.sdk.compared_results import select_compared_group
from appliance.sdk.views.comparison import ComparedGroup, ComparedMetric, ComparedStudy, Comparison
from appliance.sdk.views.data import DATA_FILES, ValidationSet
from appliance.sdk.views.studies import StudyDetails
from appliance.sdk.views.summary import Performance, ResultSummary, metric_key

ReadSummary = Callable[[str], ResultSummary]
"""Returns the summary of the study with a name. Raises OperatorError."""


class _Entry(NamedTuple):
    """A compared study. ``result`` is None until a trained model has been evaluated."""

    details: StudyDetails
    summary: ResultSummary
    result: Performance | None

    @property
    def name(self) -> str:
        return self.details.view.name

    @property
    def scope(self) -> str:
        """The value of ``ComparedStudy.scope``."""
        if self.result is None:
            return ""

        parts = []
        if self.summary.groups[-1].role == "mixed":
            parts.append(f"{self.result.name} sites")
        auroc = self.result.estimates.get("auroc")
        if auroc is not None and auroc.is_site_adjusted:
            parts.append(f"AUROC: mean of {len(self.result.sites) - len(auroc.omitted_sites)} sites")
        if self.result.is_withheld:
            parts.append("figures withheld")
        return "; ".join(parts)

    @property
    def validation_set(self) -> ValidationSet:
        """The aspects in which a difference is certain to change the rows behind the figures."""
        aspects = dict(self.details.view.data.validation_set)
        aspects.pop(DATA_FILES, None)
        if self.result is not None and not self.result.is_withheld:
            auroc = self.result.estimates.get("auroc")
            omitted = [] if auroc is None else auroc.omitted_sites
            sites = self.result.sites if self.scope else []
            aspects["compared sites"] = repr([sites, omitted])
        return aspects


def select_studies(names: Sequence[str], studies: Sequence[StudyDetails]) -> list[StudyDetails]:
    """Return the named studies; for a single name, that study and its variants. Raises OperatorError."""
    by_name = {details.view.name: details for details in studies}
    selected = []
    for name in dict.fromkeys(names):
        if name not in by_name:
            raise OperatorError(f"there is no study {name[:100]}", remedy="see p2pfl-node study list")
        if not by_name[name].view.kind.has_model:
            raise OperatorError(f"{name} is an analysis, and has no models to compare")
        selected.append(by_name[name])

    if len(selected) == 1:
        selected += find_variants(selected[0], studies)
    if len(selected) < 2:
        cause = f"{names[0]} has no variants" if names else "no study is named"
        raise OperatorError(cause, remedy="name at least two studies")
    return selected


def build_comparison(studies: Sequence[StudyDetails], read_summary: ReadSummary) -> Comparison:
    """Compare studies that train or evaluate a model. Raises OperatorError if a summary is not available."""
    by_target: dict[bytes, list[_Entry]] = {}
    for details in studies:
        summary = ResultSummary(study=details.view.name)
        if details.view.best is not None:
            summary = read_summary(details.view.name)
        entry = _Entry(details=details, summary=summary, result=select_compared_group(details.view, summary))
        by_target.setdefault(target_key(details), []).append(entry)

    groups = [_build_group(entries) for entries in by_target.values()]
    differences = find_differences({details.view.name: details.study for details in studies})
    return Comparison(groups=groups, differences=differences)


def choose_metric(comparison: Comparison, wanted: str | None) -> list[str | None]:
    """Return the key of the metric that ranks each group; None for a group without it. Raises OperatorError."""
    keys = []
    for group in comparison.groups:
        if wanted is None:
            keys.append(default_metric(group))
        else:
            candidates = (wanted, metric_key(wanted), metric_key(wanted.replace("_", " ")))
            keys.append(next((key for key in candidates if key in group.metrics), None))

    if wanted is not None and not any(keys):
        available = dict.fromkeys(key for group in comparison.groups for key in group.metrics)
        remedy = f"choose one of {', '.join(available)}" if available else "wait until a model has been evaluated"
        raise OperatorError(f"none of these studies has the metric {wanted[:100]}", remedy=remedy)
    return keys


def default_metric(group: ComparedGroup) -> str | None:
    """Return the key of the monitored metric, or of the AUROC if only that has an interval and no study lacks it."""
    monitored = next(iter(group.metrics), None)
    if monitored is None or group.has_interval(monitored):
        return monitored

    is_common = all("auroc" in study.estimates for study in group.studies if study.estimates)
    return "auroc" if is_common and group.has_interval("auroc") else monitored


def _build_group(entries: Sequence[_Entry]) -> ComparedGroup:
    sets = _partition([entry for entry in entries if entry.result is not None])
    letters = {entry.name: letter for letter, members in sets.items() for entry in members}
    studies = [entry.details for entry in entries]

    metrics = {}
    for key, label in _metric_labels(entries).items():
        metric = Metric(key=key, label=label, better=find_direction(key, studies))
        rankings = []
        for letter, members in sets.items():
            results = {entry.name: entry.result.estimates for entry in members if entry.result is not None}
            estimates = {name: values[key] for name, values in results.items() if key in values}
            rankings.append(rank(metric, letter, [entry.details for entry in members], estimates))
        metrics[key] = ComparedMetric(label=label, better=metric.better, rankings=rankings)

    return ComparedGroup(
        title=_describe_target(entries[0].details),
        studies=[_compared_study(entry, letters.get(entry.name, "")) for entry in entries],
        metrics=metrics,
        notes=_describe_sets(sets),
    )


def _metric_labels(entries: Sequence[_Entry]) -> dict[str, str]:
    """Return the label of each metric that has a value, beginning with the monitored ones."""
    labels = {}
    for entry in entries:
        for key, label in entry.summary.metrics.items():
            if entry.result is not None and key in entry.result.estimates:
                labels[key] = label

    monitored = [metric_key(entry.details.view.watch) for entry in entries]
    return {key: labels[key] for key in (*monitored, *labels) if key in labels}


def _partition(entries: Sequence[_Entry]) -> dict[str, list[_Entry]]:
    """Return the studies by a letter, so that no two with the same letter are known to have different rows."""
    sets: list[list[_Entry]] = []
    for entry in entries:
        for members in sets:
            if not _differing_aspects([entry], members):
                members.append(entry)
                break
        else:
            sets.append([entry])
    return {_letter(index): members for index, members in enumerate(sets)}


def _letter(index: int) -> str:
    repeats, position = divmod(index, len(ascii_uppercase))
    return ascii_uppercase[position] * (repeats + 1)


def _differing_aspects(first: Sequence[_Entry], second: Sequence[_Entry]) -> list[str]:
    differing = []
    other_sets = [entry.validation_set for entry in second]
    for entry in first:
        for aspect, value in entry.validation_set.items():
            other_values = {other.get(aspect) for other in other_sets}
            if value is not None and other_values - {None, value}:
                differing.append(aspect)
    return differing


def _describe_sets(sets: dict[str, list[_Entry]]) -> list[str]:
    aspects: dict[str, None] = {}
    for first, second in combinations(sets.values(), 2):
        aspects |= dict.fromkeys(_differing_aspects(first, second))
    if not aspects:
        return []
    return [
        f"The validation sets differ ({', '.join(aspects)}), so the metrics of studies with different letters are not "
        "comparable, and are not ranked against each other."
    ]


def _describe_target(details: StudyDetails) -> str:
    task = details.study.task
    label = task.options.get("label")
    if isinstance(label, str):
        return f"Dataset {task.data}, label {label}"
    return f"Dataset {task.data}"


def _compared_study(entry: _Entry, letter: str) -> ComparedStudy:
    state = entry.details.view.state
    if entry.result is None:
        return ComparedStudy(name=entry.name, state=state)

    estimates = entry.result.estimates
    return ComparedStudy(
        name=entry.name,
        state=state,
        version=entry.summary.version,
        validation_set=letter,
        scope=entry.scope,
        rows=entry.result.rows,
        rows_text=entry.result.rows_text,
        estimates={key: estimates[key] for key in entry.summary.metrics if key in estimates},
    )
