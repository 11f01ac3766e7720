"""The sentences that tell a reader how to interpret the figures of a summary."""

import re
from collections.abc import Iterator
from typing import Literal, NamedTuple

from appliance.common.absence_reasons import format_names
from appliance.common.small_counts import MIN_SHARED_SAMPLES
from appliance.federation.studies.ancestry import may_have_selected
from appliance.federation.studies.state import StudyState
from appliance.node.status.revision_history import is_training_site
from appliance.node.summary.performance import HANLEY_MCNEIL, find_outcome
from appliance.node.summary.suppression import Suppression
from appliance.protocol.metric_noise import MARGIN_NOTE
from appliance.protocol.study import Study
from appliance.sdk.views.data import DataView
from appliance.sdk.views.summary import Estimate, Performance, ResultSummary
from appliance.task_types.registry import task_type

FEW_EVENTS = 50
"""With fewer rows of a class, the normal interval of an AUROC can cover much less than 95 %."""
_RANKING_METRIC = re.compile(r"auc|auroc|auprc|c.?index|concordance", re.IGNORECASE)


Scope = Literal["main", "detail", "method"]


class Note(NamedTuple):
    """A sentence, and where it is shown.

    Attributes:
        scope: a ``main`` note limits the groups' main metrics, and accompanies them everywhere. For the other scopes,
            see ``ResultSummary.detail_notes`` and ``method_notes``.
    """

    text: str
    scope: Scope = "main"


def summary_notes(summary: ResultSummary, state: StudyState, data: DataView, suppression: Suppression) -> list[Note]:
    """Return the notes that concern the summary's own figures."""
    return [
        *_role_notes(summary, state, data),
        *_rollback_notes(summary, state),
        *_row_notes(summary, state),
        *_person_notes(state),
        *_threshold_notes(summary, state.study),
        *_metric_notes(summary, state),
        *_suppression_notes(summary, state, suppression),
        *_interval_notes(summary, state.study),
    ]


def _role_notes(summary: ResultSummary, state: StudyState, data: DataView) -> Iterator[Note]:
    study = state.study
    evaluating = [part for part in summary.sites if part.evaluated is not False]
    roles = {part.role for part in evaluating}
    if "internal" in roles and study.is_evaluation_only:
        yield Note(
            "Internal sites trained or selected the model. Unless their rows are new, their metrics are optimistic.",
            "detail",
        )
    elif "internal" in roles:
        yield Note("The internal rows selected the model, so their metrics are optimistic.", "detail")

    validating = [part.site for part in evaluating if not is_training_site(state, part.site)]
    if selecting := [site for site in validating if may_have_selected(state, site)]:
        names = format_names(selecting)
        yield Note(f"The validation at {names} is not external, because pooled metrics selected the model.")

    if unknown := [part.site for part in evaluating if part.role == "unknown"]:
        yield Note(_describe_unknown_role(format_names(unknown), data))

    external = [part.site for part in evaluating if part.role == "external"]
    if external and len(roles) > 1 and len(summary.groups) == 1:
        yield Note(
            f"The metrics mix the external rows of {format_names(external)} with other rows, because there are no "
            "results by site."
        )


def _describe_unknown_role(names: str, data: DataView) -> str:
    if data.begins_with_file:
        return (
            f"The model began as a file, whose training is unknown. After that, {names} did not train or select it in "
            "this cluster."
        )
    return f"{names} did not train or select the model in any study that is on record. Its earlier history is unknown."


def _rollback_notes(summary: ResultSummary, state: StudyState) -> Iterator[Note]:
    best = summary.version or 0
    kept = state.lineage.contributing_versions(best)
    oldest = min(kept, default=best)

    discarded = 0
    for version, study_round in state.study_rounds():
        if study_round is not None and oldest < version < best and version not in kept:
            discarded += 1
    if discarded:
        noun = "round" if discarded == 1 else "rounds"
        yield Note(f"The model lacks {discarded} earlier {noun} of training, which a rollback discarded.")


def _row_notes(summary: ResultSummary, state: StudyState) -> Iterator[Note]:
    study = state.study
    if study.is_private_script:
        yield Note("The sites of a private script share no metrics. Each site sees only its own.")
        return

    if state.has_program_epsilon:
        yield Note("The study's code reports these metrics. They are exact, unless that code adds noise itself.")
    elif study.privacy.epsilon is not None:
        yield Note(
            f"{MARGIN_NOTE} It omits the sampling error. Noisy sums allow no confidence intervals or calibration."
        )
    elif study.privacy.hides_row_counts and not study.is_evaluation_only:
        yield Note("Each site evaluated only a part of its validation set, to hide its row count.", "detail")

    if not summary.by_site:
        yield Note(
            "A site with very few validation rows adds none. Without results by site, it still counts as evaluating.",
            "method",
        )


def _person_notes(state: StudyState) -> Iterator[Note]:
    if state.progress.data.rows_per_person:
        yield Note(
            f"Persons have several rows, so calibration bins are merged until each is sure to have "
            f"{MIN_SHARED_SAMPLES} persons. That can leave a single bin.",
            "method",
        )


def _threshold_notes(summary: ResultSummary, study: Study) -> Iterator[Note]:
    if summary.threshold is not None:
        yield Note(f"A row is predicted as an event if its probability is at least {summary.threshold:g}.", "method")
        if study.task.options.get("class_weights"):
            yield Note("Class weights shift the probabilities, so the threshold is not a row's actual risk.")
    elif "sensitivity" in summary.metrics:
        yield Note(
            "The study states no decision threshold. Figures that need one, such as the sensitivity, use 0.5.", "detail"
        )


def _has_site_means(summary: ResultSummary, state: StudyState) -> bool:
    """Return whether several sites' programs have reported finished metrics, which can only be averaged."""
    if not task_type(state.study.task).runs_program or len(summary.groups[-1].sites) < 2:
        return False
    return bool(state.initial.metrics)


def _site_mean_note(summary: ResultSummary) -> Note:
    text = "A metric that the study's code computes is the mean of the sites' values, weighted by their rows."
    if any(_RANKING_METRIC.search(name) for name in summary.metrics):
        return Note(f"{text} For an AUROC or a C-index, that differs from the value of all rows together.")
    return Note(text, "detail")


def _metric_notes(summary: ResultSummary, state: StudyState) -> Iterator[Note]:
    if task_type(state.study.task).supports_predict:
        yield Note(
            "The figures describe the global model. A site's personalized model may predict otherwise.", "method"
        )

    outcome = find_outcome(state)
    if _has_site_means(summary, state):
        yield _site_mean_note(summary)
    if outcome == "classes" and "auroc" in summary.metrics:
        yield Note("AUROC and F1 are averages over the classes.", "detail")
    if outcome != "binary":
        return

    for group in summary.groups[:-1]:
        if len(group.sites) > 1 and group.estimates and "auroc" not in group.estimates:
            yield Note(f"There is no {group.name} AUROC, because too many sites' own values are withheld.")
    for group in summary.groups:
        auroc = group.estimates.get("auroc")
        if auroc is None or not auroc.is_site_adjusted:
            continue
        text = f"The {group.name} AUROC is site-adjusted: the mean of the sites' AUROCs, weighted by their events."
        if omitted := auroc.omitted_sites:
            text += f" Like any calibration plot of these sites, it omits {format_names(omitted)}."
            yield Note(text)
        else:
            yield Note(text, "detail")

    if summary.by_site and not state.study.privacy.shares_site_calibration:
        yield Note('Calibration by site needs a study with privacy.site_calibration = "shared".', "method")


def _suppression_notes(summary: ResultSummary, state: StudyState, suppression: Suppression) -> Iterator[Note]:
    if not suppression.small:
        return

    withholds_group = any(group.is_withheld for group in summary.groups)
    # If no site has enough persons of a class, the total's rows can overstate its persons too.
    may_overstate = state.progress.data.rows_per_person and len(suppression.small) == len(summary.by_site)
    scope: Scope = "main" if withholds_group or may_overstate else "detail"
    names = format_names(suppression.small)
    condition = f"has fewer than {MIN_SHARED_SAMPLES} rows"
    if state.progress.data.rows_per_person:
        condition = f"may have fewer than {MIN_SHARED_SAMPLES} persons"
    yield Note(f"A site's figures are withheld if a class {condition} there, as at {names}.", scope)

    others = sorted(suppression.complements)
    if others:
        yield Note(
            f"The figures of {format_names(others)} are withheld too, because a sum would reveal the small count.",
            scope,
        )
    if suppression.hides_total:
        yield Note(
            "The figures of all sites together are withheld too, because they would reveal the small count.", scope
        )


def _interval_notes(summary: ResultSummary, study: Study) -> Iterator[Note]:
    results = [*summary.groups, *summary.by_site]
    estimates: list[Estimate] = []
    for performance in results:
        estimates.extend(performance.estimates.values())
    if not any(estimate.method for estimate in estimates):
        return

    split = task_type(study.task).split_settings() or {}
    if _has_groups(split):
        yield Note(
            "The 95 % intervals treat the rows of one patient or other group as independent. They are too narrow if "
            "groups have several rows.",
            "detail",
        )
    else:
        yield Note("The 95 % intervals treat all rows as independent, also if a patient has several.", "method")

    if any(estimate.method == HANLEY_MCNEIL for estimate in estimates):
        yield Note(
            "Where DeLong's standard error is not recorded, an AUROC's interval is Hanley and McNeil's approximation.",
            "method",
        )

    few_events = f"a class has fewer than {FEW_EVENTS} rows, so the AUROC's interval tends to be too narrow."
    if sites := [site.name for site in summary.by_site if _has_few_events(site)]:
        yield Note(f"At {format_names(sites)}, {few_events}", "detail")

    separate_groups = summary.groups[:-1] or summary.groups
    if groups := [group.name for group in separate_groups if _has_few_events(group)]:
        yield Note(f"Over {format_names(groups)} sites, {few_events}")


def _has_groups(split: dict[str, object]) -> bool:
    """Return whether a table's or an image directory's ``split_settings`` keep groups together."""
    nested = split.get("split")
    if isinstance(nested, dict):
        return bool(nested.get("group"))
    return bool(split.get("group"))


def _has_few_events(performance: Performance) -> bool:
    auroc = performance.estimates.get("auroc")
    if auroc is None or not auroc.method or performance.events is None:
        return False
    return min(performance.events, performance.rows - performance.events) < FEW_EVENTS
