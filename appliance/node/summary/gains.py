"""Builds the table of who gains from a study, from the records that its sites have shared."""

from collections.abc import Iterator, Mapping
from typing import get_args

from msgspec.structs import replace

from appliance.common.absence_reasons import format_names
from appliance.common.ids import NodeName
from appliance.federation.studies.endings import find_ending, is_training_site
from appliance.federation.studies.state import StudyState
from appliance.node.summary.estimates import build_estimate
from appliance.node.summary.intervals import Interval, auroc_interval, hanley_mcneil_error, proportion_interval
from appliance.node.summary.performance import HANLEY_MCNEIL, find_outcome
from appliance.node.summary.verdicts import (
    Pair,
    choose_metric,
    compare_intervals,
    describe_start,
    describe_verdicts,
    label_model,
    name_pairs,
)
from appliance.protocol.gain_reports import Figures, GainRecord
from appliance.protocol.metrics import MetricSpec
from appliance.sdk.views.summary import Estimate, Gains, ModelName, ResultSummary, SiteGain, Verdict, metric_key

_STATE_TEXTS = {
    "pending": "pending",
    "few samples": "too few validation samples to share",
    "withheld": "withheld, because its figures could reveal a small class at this or another site",
    "other rows": "its data or validation set has changed since the study",
    "failed": "failed; see the log of its trainer",
    "absent": "has not approved the study",
}


def with_gains(summary: ResultSummary, state: StudyState, records: Mapping[NodeName, GainRecord]) -> ResultSummary:
    """Return the summary with ``gains`` if the study shares them, and has a result."""
    study = state.study
    if not study.privacy.shares_site_gains or summary.version is None:
        return summary

    ending = find_ending(state)
    names = [part.site for part in summary.sites if study.includes(part.site) and study.trains_at(part.site)]
    current = {name: records[name] for name in names if name in records and records[name].ending == ending}
    done = {name: record for name, record in current.items() if record.state == "done"}
    withheld = _find_withheld(summary, state, done)
    shown = {name: record for name, record in done.items() if name not in withheld}

    metrics = [metric_key(study.rounds.watch), "accuracy", "auroc", "loss"]
    metrics = [metric for metric in metrics if metric in summary.metrics]  # a substitute loss is not
    estimates = {name: _estimate_models(record, metrics, study.rounds.watch) for name, record in shown.items()}

    tested = _choose_tested_metric(estimates, study.rounds.monitored_metric)
    verdicts = {name: _compare(estimates[name], tested) for name in shown}
    sites = []
    for name in names:
        site = _describe_site(name, state, current.get(name), is_withheld=name in withheld)
        sites.append(replace(site, estimates=estimates.get(name, {}), verdicts=name_pairs(verdicts.get(name, {}))))

    notes = list(describe_start(study.initial))
    if verdicts:
        dependent = [name for name in verdicts if done[name].has_repeated_persons]
        notes += describe_verdicts(verdicts, tested, dependent=dependent, initial=study.initial)
    if withheld:
        sites_text = format_names(sorted(withheld))
        notes.append(f"The models of {sites_text} are not compared, because even a loss could reveal a small class.")
    notes += _describe_models(state, sites, shown)

    models = {model for by_model in estimates.values() for model in by_model}
    present = {metric for by_model in estimates.values() for each in by_model.values() for metric in each}
    gains = Gains(
        models={
            model: label_model(model, study.initial).capitalize() for model in get_args(ModelName) if model in models
        },
        metrics={metric: summary.metrics[metric] for metric in metrics if metric in present},
        tested_metric=None if tested is None else tested.name,
        sites=sites,
        notes=notes,
    )
    return replace(summary, gains=gains)


def _find_withheld(summary: ResultSummary, state: StudyState, done: Mapping[NodeName, GainRecord]) -> set[NodeName]:
    """Return the sites whose metrics could reveal a small class, by themselves or as the complement of the total."""
    if find_outcome(state) != "binary":
        return set()

    large = {name for name, record in done.items() if record.events is not None}
    if summary.by_site:
        large -= {site.name for site in summary.by_site if site.is_withheld}
    elif not large.issuperset(summary.groups[-1].sites):  # nothing tells whether the other sites hide each other
        large = set()
    return done.keys() - large


def _describe_site(name: NodeName, state: StudyState, record: GainRecord | None, *, is_withheld: bool) -> SiteGain:
    if record is not None and is_withheld:
        return SiteGain(site=name, state="withheld", state_text=_STATE_TEXTS["withheld"], samples=record.samples)
    if record is not None and record.state == "done":
        return SiteGain(site=name, state="done", samples=record.samples, version=record.version)

    if record is not None:
        site = SiteGain(site=name, state=record.state)
    elif is_training_site(state, name):
        site = SiteGain(site=name, state="pending")
    else:
        site = SiteGain(site=name, state="absent")
    return replace(site, state_text=_STATE_TEXTS[site.state])


def _estimate_models(record: GainRecord, metrics: list[str], watch: str) -> dict[ModelName, dict[str, Estimate]]:
    models: dict[ModelName, Figures | None] = {"alone": record.alone}
    if record.has_local_layers and record.personalized is None:  # its own layers make it the site's model
        models["personalized"] = record.global_model
    else:
        models["global"] = record.global_model
        models["personalized"] = record.personalized

    estimates = {}
    for model, figures in models.items():
        if figures is not None:
            estimates[model] = dict(_estimate_metrics(record, figures, metrics, watch))
    return estimates


def _estimate_metrics(
    record: GainRecord, figures: Figures, metrics: list[str], watch: str
) -> Iterator[tuple[str, Estimate]]:
    values = {metric_key(watch): figures.watched}
    values.update(accuracy=figures.accuracy, auroc=figures.auroc, loss=figures.loss)
    for metric in metrics:
        value = values[metric]
        if value is not None:
            yield metric, build_estimate(metric, value, _find_interval(record, metric, value))


def _find_interval(record: GainRecord, metric: str, value: float) -> Interval | None:
    if record.has_repeated_persons:  # the intervals assume independent samples
        return None
    if metric == "accuracy":
        return proportion_interval(value, record.samples)
    if metric != "auroc" or record.events is None:
        return None

    error = hanley_mcneil_error(value, record.events, record.samples - record.events)
    return auroc_interval(value, error, HANLEY_MCNEIL)


def _choose_tested_metric(
    estimates: Mapping[NodeName, Mapping[ModelName, Mapping[str, Estimate]]], watched: MetricSpec
) -> MetricSpec | None:
    models = [each for by_model in estimates.values() for each in by_model.values()]
    has_binary_auroc = any("auroc" in each and each["auroc"].method for each in models)
    has_accuracy = any("accuracy" in each for each in models)
    return choose_metric(watched, has_binary_auroc=has_binary_auroc, has_accuracy=has_accuracy)


def _compare(by_model: Mapping[ModelName, Mapping[str, Estimate]], tested: MetricSpec | None) -> dict[Pair, Verdict]:
    intervals: dict[ModelName, Interval | None] = dict.fromkeys(by_model)
    for model, estimates in by_model.items():
        estimate = None if tested is None else estimates.get(tested.name)
        if estimate is not None and estimate.lower is not None and estimate.upper is not None:
            intervals[model] = Interval(lower=estimate.lower, upper=estimate.upper, method=estimate.method)
    return compare_intervals(intervals)


def _describe_models(state: StudyState, sites: list[SiteGain], done: Mapping[NodeName, GainRecord]) -> Iterator[str]:
    """Yield which models the figures describe, and what the pending sites wait for."""
    by_version: dict[int, list[NodeName]] = {}
    for name, record in done.items():
        if record.version is not None:
            by_version.setdefault(record.version, []).append(name)

    if by_version:
        latest = max(by_version)
        yield (
            f"The global model is the last one that the sites evaluated, version {latest}, whichever is the best. "
            f"Training alone had as many rounds as the study: {state.trained_rounds}."
        )
        for version in sorted(by_version.keys() - {latest}):
            yield f"At {format_names(by_version[version])}, the global model is version {version}."
    if unpaired := [name for name, record in done.items() if record.version is None]:
        yield f"The global model is missing at {format_names(unpaired)}, where no evaluation of the last one is stored."
    if any(record.has_local_layers for record in done.values()):
        yield "The global model lacks the tensors of local=, so each site has evaluated it with its own."
    if done and state.study.amends:
        yield f"Training alone used the script of revision {state.study.revision} in all rounds."
    if any(site.state == "pending" for site in sites):
        yield "A site trains alone once the study has finished, in its training hours, while it has no other work."
        if state.study.initial is not None:
            yield "A site also waits until its node has received the initial model."
