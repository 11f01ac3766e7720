"""The problems and notes that follow from a study's replicated state, and are therefore the same on every node."""

from collections.abc import Iterator
from itertools import islice

from appliance.aggregation.model_description import unknown_roles_warning
from appliance.aggregation.norm_limits import limited_sites, site_weights
from appliance.common.problems import Problem
from appliance.common.problems import studies as table
from appliance.common.quorum import max_byzantine
from appliance.federation.studies.site_metrics import MIN_VOTING_SITES
from appliance.federation.studies.site_outliers import find_outliers
from appliance.federation.studies.state import PAUSED_AFTER_FAILURES, StudyState
from appliance.node.status.formatting import format_percent
from appliance.node.status.problem_views import report
from appliance.protocol.metrics import ACCURACY
from appliance.protocol.model_metadata import MAX_LOSS, MAX_SAMPLES, GlobalModel
from appliance.protocol.stored_texts import display_text
from appliance.sdk.views.problems import ProblemView

RECENT_ROUNDS = 3
"""The number of rounds for which a limited update is reported, and after which missing metrics are."""
DIVERGED_LOSS = MAX_LOSS / 1000
"""A NaN counts as ``MAX_LOSS``. The pooled loss exceeds this even if only a small site reports one."""


def study_findings(state: StudyState, members: int) -> tuple[list[ProblemView], list[str]]:
    """Return a training study's problems and notes. Once it has finished, nothing can be remedied: all are notes."""
    problems = [*pause_problems(state, table.TRAINING_PAUSED), *_site_problems(state), *_metric_problems(state)]
    notes = list(_report_notes(state, members))
    if not (state.initial.task or state.initial.has_roles) and state.study.aggregation.spec.moments:
        notes.append(f"{state.study.name}: {unknown_roles_warning(state.study.aggregation.strategy)}.")
    if state.study.privacy.epsilon and state.noise is None and state.trained_rounds > 1:
        notes.append(f"{state.study.name} started before protocol 3, so DP noise can decide which model is its best.")
    # A study may do without metrics on purpose, unless it relies on them to stop.
    harmless = [
        problem
        for problem in problems
        if state.state == "finished" or (problem.kind == table.NO_METRICS.kind and not state.study.rounds.patience)
    ]
    return [each for each in problems if each not in harmless], [*(problem.what for problem in harmless), *notes]


def pause_problems(state: StudyState, problem: Problem) -> Iterator[ProblemView]:
    """Yield ``problem`` if the study has paused itself."""
    if state.state == "paused" and state.state_reason == PAUSED_AFTER_FAILURES:
        reason = next((each.because for each in reversed(state.lineage.models) if each.because), "")
        yield report(problem, study=state.study.name, reason=display_text(reason))


def _site_problems(state: StudyState) -> Iterator[ProblemView]:
    name, history = state.study.name, state.progress.sites
    limited = {
        site: version
        for version in sorted(history.reports)[-RECENT_ROUNDS:]
        for site in limited_sites(state.study.of_training_sites(history.reports[version]), state.study.aggregation)
    }
    for site, version in sorted(limited.items()):
        yield report(table.UPDATE_LIMITED, node=site, study=name, version=version)
    for site, reason in find_outliers(history, state.study).items():
        yield report(table.METRICS_OUTLIER, node=site, study=name, reason=reason)


def _recent_trained_rounds(state: StudyState) -> list[GlobalModel]:
    """Return the entries of the latest rounds in which sites evaluated a model; empty until there are enough."""
    count = min(RECENT_ROUNDS, state.study.rounds.last or RECENT_ROUNDS)
    rounds = (
        model
        for model in reversed(state.lineage.models)
        if (model.updates or model.judged) and not (state.has_statistics_round and model.base == state.initial.digest)
    )
    recent = list(islice(rounds, count))
    return recent if len(recent) == count else []


def _metric_problems(state: StudyState) -> Iterator[ProblemView]:
    study, recent = state.study, _recent_trained_rounds(state)
    name, watched = study.name, study.rounds.monitored_metric
    evaluations = [model.judged for model in recent if model.judged is not None]
    if recent and not evaluations:
        features = ["rounds.patience"] if study.rounds.patience else []
        features += ["automatic rollback"] if study.aggregation.most_drop < 1 else []
        hides_counts = study.privacy.hides_row_counts and study.privacy.epsilon is None
        yield report(
            table.NO_METRICS_HIDDEN_COUNTS if hides_counts else table.NO_METRICS,
            study=name,
            features=" and ".join(filter(None, (", ".join(features), "best-model selection"))),
            have="have" if features else "has",
        )
    elif evaluations and all(each.loss >= DIVERGED_LOSS for each in evaluations):
        yield report(table.DIVERGED, study=name)
    # The default falls back to the loss by design, for tasks without an accuracy.
    elif evaluations and watched != ACCURACY and all(watched.get_value(each) is None for each in evaluations):
        yield report(table.WATCH_UNDEFINED, study=name, metric=watched.name)


def _report_notes(state: StudyState, members: int) -> Iterator[str]:
    history, settings = state.progress.sites.reports, state.study.aggregation
    if not history or state.study.is_evaluation_only:
        return
    reports = state.study.of_training_sites(history[max(history)])
    weights = site_weights(reports, settings)
    heaviest, total = max(weights, key=weights.__getitem__), sum(weights.values())
    if len(reports) > 1 and 2 * weights[heaviest] > total:
        cap = f"is {settings.most_samples:,}" if settings.most_samples < MAX_SAMPLES else "is not set"
        yield (
            f"{heaviest} has {format_percent(weights[heaviest] / total)} of the weight, so it dominates the model. "
            f"It claims {reports[heaviest].samples:,} rows. The cap per site, aggregation.most_samples, {cap}."
        )
    voters, needed = sum(each.metrics is not None for each in reports.values()), MIN_VOTING_SITES
    if 0 < voters < needed:
        yield f"Pooled metrics decide the best model: a vote needs metrics from {needed} sites, and has {voters}."
    elif needed <= voters <= 2 * max_byzantine(members):
        yield f"Only {voters} sites vote on the best model, so Byzantine sites could block a verdict."
    if len(reports) <= 2 * settings.attackers:
        yield (
            f"The norm limits need {2 * settings.attackers + 1} sites for aggregation.attackers = "
            f"{settings.attackers}, and the last round had {len(reports)}."
        )
