"""Builds the summary of the result of a study's best model, from the replicated state."""

from collections.abc import Collection, Sequence

from msgspec.structs import replace

from appliance.aggregation.site_reports import without_class_metrics
from appliance.cluster.raft.hard_state import VoterHistory
from appliance.common.ids import NodeName
from appliance.federation.studies.best_model import EvaluatedModel
from appliance.federation.studies.state import StudyState
from appliance.node.status.privacy_views import pooled_metrics
from appliance.node.status.study_details import class_names
from appliance.node.summary.estimates import (
    BUILTIN_LABELS,
    OBSERVED_EXPECTED,
    REGRESSION_LABELS,
)
from appliance.node.summary.notes import Note, summary_notes
from appliance.node.summary.performance import Outcome, build_performance, find_outcome
from appliance.node.summary.site_groups import SiteGroup
from appliance.node.summary.site_parts import describe_participation, site_parts
from appliance.node.summary.suppression import Suppression, plan_suppression
from appliance.protocol.model_metadata import GlobalModel, Metrics
from appliance.protocol.study import Study
from appliance.protocol.substitute_loss import is_loss_substituted
from appliance.sdk.summary_tables import describe_averaged_labels
from appliance.sdk.views.data import DataView
from appliance.sdk.views.studies import StudyView
from appliance.sdk.views.summary import CUSTOM_PREFIX, THRESHOLD_METRICS, Performance, ResultSummary, Role, metric_key

_GROUP_NAMES: dict[Role, str] = {"internal": "internal", "external": "external", "unknown": "possibly external"}
_ALL_SITES = "all"
_MAIN_METRICS: dict[Outcome, tuple[str, ...]] = {
    "binary": ("auroc", "sensitivity", "specificity", OBSERVED_EXPECTED),
    "classes": ("accuracy", "auroc", "f1"),
    "regression": tuple(REGRESSION_LABELS),
    "other": (),
}
_MIN_MAIN_METRICS = 3


def build_summary(view: StudyView, state: StudyState, history: VoterHistory | None) -> ResultSummary:
    """Return the summary of a study that trains or evaluates a model."""
    summary = ResultSummary(study=view.name, is_final=view.state == "finished", threshold=state.study.task.threshold)
    origin = state.progress.origin
    if state.study.is_evaluation_only and origin is not None:
        summary = replace(summary, source_study=origin.study, source_version=origin.version)

    best = state.lineage.tracker.best
    model = None if best is None else state.lineage.get(best.version)
    if best is None or model is None:
        return summary

    outcome = find_outcome(state)
    parts = site_parts(view, state, best, history)
    roles = {part.site: part.role for part in parts if part.evaluated is not False}
    reports = _site_metrics(state, best)

    suppression = Suppression()
    if outcome == "binary":
        rows_per_person = state.progress.data.rows_per_person_of_small_class(roles, best.version)
        suppression = plan_suppression(reports, best.metrics, roles, rows_per_person)
    for site in suppression.complements:
        reports[site] = without_class_metrics(reports[site])

    by_site = []
    for site, reported in reports.items():
        metrics, margins = state.with_margins(reported)
        result = build_performance(site, metrics, outcome, role=roles[site], sites=[site], margins=margins)
        if site in suppression.sites:
            result = _withhold(result)
        by_site.append(result)

    groups = []
    for group in _role_groups(state, by_site, reports, best.metrics):
        if group.role in suppression.roles:
            groups.append(_withhold(group))
        else:
            groups.append(group)

    pooled = _pooled_performance(state, model, best.metrics, roles)
    if suppression.hides_total:
        pooled = _withhold(pooled)
    groups.append(pooled)

    labels = _metric_labels([*groups, *by_site], outcome, state.study)
    if is_loss_substituted([best.metrics], state.study.rounds.monitored_metric):
        labels.pop("loss", None)

    summary = replace(
        summary,
        version=best.version,
        digest=best.digest,
        event=_event_name(state.study) if outcome == "binary" else "",
        metrics=labels,
        main_metrics=_main_metrics(labels, outcome, state.study),
        groups=[_with_total_rows(group, view.data) for group in groups],
        by_site=[_with_total_rows(site, view.data) for site in by_site],
        sites=parts,
        participation=describe_participation(parts, view, state),
    )
    notes = summary_notes(summary, state, view.data, suppression)
    notes += [Note(text, "detail") for text in describe_averaged_labels(reports)]
    notes += [Note(text) for text in view.shared_notes]
    return replace(
        summary,
        notes=[note.text for note in notes],
        detail_notes=[note.text for note in notes if note.scope == "detail"],
        method_notes=[note.text for note in notes if note.scope == "method"],
    )


def _withhold(result: Performance) -> Performance:
    return replace(result, events=None, estimates={}, calibration=[], has_wide_bins=False, is_withheld=True)


def _site_metrics(state: StudyState, best: EvaluatedModel) -> dict[NodeName, Metrics]:
    """Return the metrics that the sites have reported for a model, in the order of their names."""
    reports = state.progress.sites.reports.get(best.version, {})
    by_site = {}
    for site, report in sorted(reports.items()):
        if report.metrics is not None and report.metrics.samples:
            by_site[site] = report.metrics
    return by_site


def _pooled_performance(
    state: StudyState, model: GlobalModel, pooled: Metrics, roles: dict[NodeName, Role]
) -> Performance:
    """Return the results on the rows of all sites that may have evaluated the model, which are those in ``roles``."""
    distinct_roles = set(roles.values())
    role: Role = "mixed"
    if len(distinct_roles) == 1:
        role = distinct_roles.pop()

    name = _GROUP_NAMES.get(role, _ALL_SITES)
    metrics, margins = pooled_metrics(state, model, pooled)
    return build_performance(
        name,
        metrics,
        find_outcome(state),
        role=role,
        sites=list(roles),
        margins=margins,
        rows_per_person=state.progress.data.rows_per_person,
    )


def _role_groups(
    state: StudyState, by_site: Sequence[Performance], reports: dict[NodeName, Metrics], pooled: Metrics
) -> list[Performance]:
    """Return the results of the sites of each role; empty if all have one role, or their reports are not retained."""
    if len({site.role for site in by_site}) <= 1:
        return []

    groups = []
    for role, name in _GROUP_NAMES.items():
        members = [site for site in by_site if site.role == role]
        if len(members) == 1:
            groups.append(replace(members[0], name=name))
        elif members:
            group = SiteGroup(sites=[site.name for site in members], reports=reports, pooled=pooled)
            groups.append(_group_performance(state, name, role, group))
    return groups


def _group_performance(state: StudyState, name: str, role: Role, group: SiteGroup) -> Performance:
    outcome = find_outcome(state)
    metrics, margins = state.with_margins(group.metrics(outcome), len(group.sites))
    performance = build_performance(name, metrics, outcome, role=role, sites=list(group.sites), margins=margins)
    if outcome != "binary":
        return performance

    auroc = group.site_adjusted_auroc()
    if auroc is None or len(group.sites) - len(auroc.omitted_sites) < 2:
        return performance  # one site's AUROC and calibration don't describe the group

    estimates = {**performance.estimates, "auroc": auroc}
    if group.has_wide_bins():  # the sites' bins overlap, so even their values would say nothing about the group
        return replace(performance, estimates=estimates, has_wide_bins=True)
    return replace(performance, estimates=estimates, calibration=group.calibration())


def _with_total_rows(performance: Performance, data: DataView) -> Performance:
    """Add the number of rows from which the evaluated rows were taken, if all of the sites have shared it."""
    total = 0
    for site in performance.sites:
        shared = data.sites.get(site)
        if shared is None or shared.total_rows is None:
            return performance
        total += shared.total_rows

    if total < performance.rows:
        return performance  # a site's report of its rows contradicts its metrics
    return replace(performance, total_rows=total, rows_text=f"{performance.rows:,} of {total:,}")


def _lacks_threshold(outcome: Outcome, study: Study) -> bool:
    return outcome == "binary" and study.task.threshold is None


def _metric_labels(results: Collection[Performance], outcome: Outcome, study: Study) -> dict[str, str]:
    """Return ``ResultSummary.metrics``."""
    available = {metric for performance in results for metric in performance.estimates}
    custom = sorted(metric for metric in available if metric.startswith(CUSTOM_PREFIX))
    preferred = [*_MAIN_METRICS[outcome], metric_key(study.rounds.watch), *custom, *BUILTIN_LABELS]
    if _lacks_threshold(outcome, study):
        leading = [*_MAIN_METRICS[outcome], metric_key(study.rounds.watch), "loss"]
        preferred = [metric for metric in leading if metric not in THRESHOLD_METRICS] + preferred

    labels = {}
    for metric in preferred:
        if metric in available:
            labels[metric] = _label(metric, outcome)
    return labels


def _label(metric: str, outcome: Outcome) -> str:
    if metric in BUILTIN_LABELS:
        return BUILTIN_LABELS[metric]
    if outcome == "regression" and metric in REGRESSION_LABELS:
        return REGRESSION_LABELS[metric]

    name = metric.removeprefix(CUSTOM_PREFIX)
    looks_built_in = name.casefold() in map(str.casefold, BUILTIN_LABELS.values())
    return f"{name} (custom)" if looks_built_in else name


def _main_metrics(labels: dict[str, str], outcome: Outcome, study: Study) -> list[str]:
    """Return the metrics that suit the task and the watched metric, or at least the first few that have a value."""
    wanted = {*_MAIN_METRICS[outcome], metric_key(study.rounds.watch)}
    if _lacks_threshold(outcome, study):
        wanted = (wanted | {"loss"}) - THRESHOLD_METRICS
        return [metric for metric in labels if metric in wanted]

    main = [metric for metric in labels if metric in wanted]
    if len(main) < _MIN_MAIN_METRICS:
        return list(labels)[:_MIN_MAIN_METRICS]
    return main


def _event_name(study: Study) -> str:
    names = class_names(study)
    return names[1] if len(names) == 2 else ""
