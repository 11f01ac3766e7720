"""The problems and notes that follow from a study's replicated state, and are therefore the same on every node."""

from collections.abc import Iterable, Iterator

from appliance.aggregation.model_description import unknown_roles_warning
from appliance.aggregation.norm_limits import large_norms, limited_sites
from appliance.common.ids import Version
from appliance.common.problems import Problem
from appliance.common.problems import studies as table
from appliance.common.quorum import max_byzantine
from appliance.federation.studies.site_metrics import MIN_VOTING_SITES
from appliance.federation.studies.site_outliers import find_outliers
from appliance.federation.studies.state import PAUSED_AFTER_FAILURES, StudyState
from appliance.node.status.problem_views import report
from appliance.node.status.revision_history import evaluating_revision, find_metric_breaks
from appliance.protocol.metrics import ACCURACY, LOSS, describe_deterioration
from appliance.protocol.model_metadata import MAX_LOSS, GlobalModel
from appliance.protocol.stored_texts import display_text, parse_stepless_sites
from appliance.protocol.study import Study
from appliance.sdk.views.problems import ProblemView
from appliance.task_types.registry import task_type
from appliance.task_types.script import Script

RECENT_ROUNDS = 3
"""A limited or very large update is reported for this many rounds, and missing metrics after as many."""
DIVERGED_LOSS = MAX_LOSS / 1000
"""A NaN counts as ``MAX_LOSS``. The pooled loss exceeds this even if only a small site reports one."""


def study_findings(state: StudyState, members: int) -> tuple[list[ProblemView], list[str]]:
    """Return a training study's problems and notes.

    Once a study has finished, nothing can be remedied, so all its problems become notes.
    """
    study = state.study
    # Nothing remains to be done about a site that an amendment has removed.
    site_problems = [problem for problem in _site_problems(state) if study.includes(problem.node or "")]
    findings = [*pause_problems(state, table.TRAINING_PAUSED), *site_problems, *_metric_problems(state)]

    problems = []
    notes = []
    for finding in findings:
        # A study may do without metrics on purpose, unless it relies on them to stop.
        is_harmless = finding.kind == table.NO_METRICS.kind and not study.rounds.patience
        if state.state == "finished" and finding.kind == table.LARGE_UPDATE.kind:
            continue  # ``_large_update_notes`` has all rounds
        if is_harmless or state.state == "finished":
            notes.append(finding.what)
        else:
            problems.append(finding)

    if has_unchanged_weights(state):
        finding = report(table.WEIGHTS_UNCHANGED, study=study.name)
        if state.state == "finished":
            notes.append(f"{finding.what} {finding.todo}")
        else:
            problems.append(finding)
    elif deterioration := _describe_deterioration(state):
        notes.append(deterioration)
    notes.extend(_large_update_notes(state, problems))
    notes.extend(_report_notes(state, members))

    are_roles_known = state.initial.task or state.initial.has_roles
    if not are_roles_known and study.aggregation.spec.moments:
        warning = unknown_roles_warning(study.aggregation.strategy)
        notes.append(f"{study.name}: {warning}.")

    ignores_noise = study.privacy.epsilon and state.noise is None
    if ignores_noise and state.trained_rounds > 1:
        notes.append(f"{study.name} started before protocol 3, so DP noise can decide which model is its best.")
    return problems, notes


def is_without_metrics(state: StudyState) -> bool:
    """Return whether a script trains without metrics: it has declared none with its initial model, nor sent any."""
    study = state.study
    if not isinstance(task_type(study.task), Script) or study.is_evaluation_only:
        return False
    return not (state.initial.metrics or state.initial.classes or state.lineage.last_evaluated)


def _describe_deterioration(state: StudyState) -> str:
    """Compare the last model of a program's finished study with the initial one, on the same validation set."""
    study = state.study
    if state.state != "finished" or not task_type(study.task).runs_program:
        return ""
    if study.privacy.epsilon is not None or state.progress.data.validation_changes or find_metric_breaks(state):
        return ""

    lineage = state.lineage
    initial = lineage.get_metrics(state.untrained_versions)
    if initial is None or lineage.last_evaluated is None or lineage.head is None:
        return ""
    evaluated, last = lineage.last_evaluated
    if evaluated.digest != lineage.head.digest or initial.samples != last.samples:
        return ""

    metric = study.rounds.monitored_metric
    return describe_deterioration(LOSS if metric.get_value(last) is None else metric, initial, last)


def pause_problems(state: StudyState, problem: Problem) -> Iterator[ProblemView]:
    """Yield ``problem`` if the study has paused itself."""
    if state.state == "paused" and state.state_reason == PAUSED_AFTER_FAILURES:
        reason = _latest_rollback_reason(state)
        yield report(problem, study=state.study.name, reason=display_text(reason))
    elif state.state == "paused" and (sites := parse_stepless_sites(state.state_reason)):
        yield report(table.PAUSED_WITHOUT_STEP, study=state.study.name, sites=sites)


def _latest_rollback_reason(state: StudyState) -> str:
    for model in reversed(state.lineage.models):
        if model.because:
            return model.because
    return ""


def _site_problems(state: StudyState) -> Iterator[ProblemView]:
    """Yield a problem for each site whose update was limited or very large recently, or whose metrics are outliers."""
    name = state.study.name
    history = state.progress.sites

    limited = {}  # for each site, the latest version at which its update was limited
    large = {}  # likewise, with the norm as a multiple of the median
    recent_versions = sorted(history.reports)[-RECENT_ROUNDS:]
    for version in recent_versions:
        reports = evaluating_revision(state, version).study.of_training_sites(history.reports[version])
        for site in limited_sites(reports, state.study.aggregation):
            limited[site] = version
        for site, multiple in large_norms(reports, state.study.aggregation).items():
            large[site] = version, multiple

    for site, version in sorted(limited.items()):
        yield report(table.UPDATE_LIMITED, node=site, study=name, version=version)
    for site, (version, multiple) in sorted(large.items()):
        if site not in limited:
            yield report(table.LARGE_UPDATE, node=site, study=name, version=version, multiple=f"{multiple:,.0f}")
    for site, reason in find_outliers(history, state.study).items():
        yield report(table.METRICS_OUTLIER, node=site, study=name, reason=reason)


def _large_update_notes(state: StudyState, problems: Iterable[ProblemView]) -> Iterator[str]:
    """Name the sites whose updates were very large in any round. Often only the first rounds show that."""
    current = {problem.node for problem in problems if problem.kind == table.LARGE_UPDATE.kind}
    for site, rounds in sorted(state.progress.sites.large.items()):
        if site not in current:
            yield (
                f"The update of {site} was far larger than the others in {rounds}, and counted in full. Either its "
                "data differs from theirs, or it has a fault."
            )


def has_unchanged_weights(state: StudyState) -> bool:
    """Return whether each training round has kept its base's weights. An open study gets a few rounds to warm up."""
    study = state.study
    if study.is_evaluation_only:
        return False

    unchanged_rounds = 0
    for version, study_round in state.study_rounds():
        model = state.lineage.get(version)
        if not study_round or model is None or not model.updates:
            continue
        if study.computes_last_layer and not study.sums_weights(study_round):
            continue
        adds_optimizer_state = study_round == 1 and bool(study.aggregation.spec.moments)
        if model.digest == model.base or _has_zero_norms(state, base=version - 1):
            unchanged_rounds += 1
        elif not adds_optimizer_state:
            return False

    needed = 1 if state.state == "finished" else RECENT_ROUNDS
    return unchanged_rounds >= needed


def _has_zero_norms(state: StudyState, base: Version) -> bool:
    """Return whether the sites have reported that a round's updates change no parameter.

    Statistics and a server optimizer's state may change the model's digest all the same.
    """
    reports = state.study.of_training_sites(state.progress.sites.reports.get(base, {}))
    if not reports or state.study.kind.sums_histograms:  # histograms have no norm
        return False
    return all(site_report.norms.parameters == 0 for site_report in reports.values())


def _recent_trained_rounds(state: StudyState) -> list[GlobalModel]:
    """Return the entries of the latest rounds in which sites evaluated a model; empty until there are enough."""
    count = RECENT_ROUNDS
    if state.study.rounds.last:
        count = min(count, state.study.rounds.last)

    recent = []
    for model in reversed(state.lineage.models):
        has_contributions = model.updates or model.judged
        is_statistics_round = state.has_statistics_round and model.base == state.initial.digest
        if has_contributions and not is_statistics_round:
            recent.append(model)
        if len(recent) == count:
            return recent
    return []


def _metric_problems(state: StudyState) -> Iterator[ProblemView]:
    """Yield a problem if all recent rounds have no metrics, a diverged loss, or no value of the monitored metric."""
    recent = _recent_trained_rounds(state)
    if not recent:
        return

    study = state.study
    watched = study.rounds.monitored_metric
    evaluations = [model.judged for model in recent if model.judged is not None]
    if not evaluations:
        is_intended = is_without_metrics(state) and not study.rounds.patience
        if not is_intended and not _may_have_final_metrics(state):
            yield _no_metrics_problem(study)
    elif all(metrics.loss >= DIVERGED_LOSS for metrics in evaluations):
        yield report(table.DIVERGED, study=study.name)
    elif watched != ACCURACY:  # the default falls back to the loss by design, for tasks without an accuracy
        if all(watched.get_value(metrics) is None for metrics in evaluations):
            yield report(table.WATCH_UNDEFINED, study=study.name, metric=watched.name)


def _may_have_final_metrics(state: StudyState) -> bool:
    """Return whether a study of one round has, or awaits, metrics of its result. It need not evaluate its base."""
    if state.study.rounds.last != 1:
        return False
    last_entry = state.lineage.last_entry
    is_evaluated = last_entry is not None and last_entry.judged is not None
    return is_evaluated or state.state != "finished"


def _no_metrics_problem(study: Study) -> ProblemView:
    """Report that a study has no metrics, and name the features that need them."""
    optional_features = []
    if study.rounds.patience:
        optional_features.append("rounds.patience")
    if study.aggregation.most_drop < 1:
        optional_features.append("automatic rollback")

    if optional_features:
        features = ", ".join(optional_features) + " and best-model selection"
        have = "have"
    else:
        features = "best-model selection"
        have = "has"

    hides_counts = study.privacy.hides_row_counts and study.privacy.epsilon is None
    problem = table.NO_METRICS_HIDDEN_COUNTS if hides_counts else table.NO_METRICS
    return report(problem, study=study.name, features=features, have=have)


def _report_notes(state: StudyState, members: int) -> Iterator[str]:
    """Yield notes on the sites' latest reports: too few sites for a vote or for norm limits."""
    history = state.progress.sites.reports
    if not history or state.study.is_evaluation_only:
        return
    latest_version = max(history)
    reports = state.study.of_training_sites(history[latest_version])

    voters = sum(1 for site_report in reports.values() if site_report.metrics is not None)
    needed = MIN_VOTING_SITES
    if 0 < voters < needed:
        yield f"Pooled metrics decide the best model: a vote needs metrics from {needed} sites, and has {voters}."
    elif needed <= voters <= 2 * max_byzantine(members):
        yield f"Only {voters} sites vote on the best model, so Byzantine sites could block a verdict."

    settings = state.study.aggregation
    needed_for_limits = 2 * settings.attackers + 1
    if settings.norm_limit and len(reports) < needed_for_limits:
        yield (
            f"The norm limits need {needed_for_limits} sites for aggregation.attackers = "
            f"{settings.attackers}, and the last round had {len(reports)}."
        )
