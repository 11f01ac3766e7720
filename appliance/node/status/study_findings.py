"""The problems and notes that follow from a study's replicated state, and are therefore the same on every node."""

from collections.abc import Iterator
from itertools import islice

from appliance.aggregation.norm_limits import limited_sites, site_weights
from appliance.common.quorum import max_byzantine
from appliance.federation.studies.site_metrics import MIN_VOTING_SITES
from appliance.federation.studies.site_outliers import find_outliers
from appliance.federation.studies.state import PAUSED_AFTER_FAILURES, StudyState
from appliance.node.status.formatting import as_sentence, format_percent
from appliance.node.status.remedies import CHECK_COMMAND
from appliance.protocol.metrics import ACCURACY
from appliance.protocol.model_metadata import MAX_LOSS, GlobalModel
from appliance.protocol.settings import Aggregation
from appliance.protocol.stored_texts import display_text
from appliance.sdk.views.problems import ProblemView

RECENT_ROUNDS = 3
"""The number of rounds for which a limited update is reported, and after which missing metrics are."""
DIVERGED_LOSS = MAX_LOSS / 1000
"""A NaN counts as ``MAX_LOSS``. The pooled loss exceeds this even if only a small site reports one."""


def study_findings(state: StudyState, members: int) -> tuple[list[ProblemView], list[str]]:
    """Return a study's problems and notes. Once it has finished, nothing can be remedied, so all are notes."""
    if state.study.is_analysis:
        return [*_pause_problems(state)], []
    problems = [*_pause_problems(state), *_site_problems(state), *_metric_problems(state)]
    notes = [*_report_notes(state, members), *_setting_notes(state)]
    if state.study.privacy.epsilon and state.noise is None and state.trained_rounds > 1:
        notes.append(f"{state.study.name} started before protocol 3, so DP noise can decide which model is its best.")
    # A study may do without metrics on purpose, unless it relies on them to stop.
    harmless = [
        problem
        for problem in problems
        if state.state == "finished" or (problem.kind == "no-metrics" and not state.study.rounds.patience)
    ]
    return [each for each in problems if each not in harmless], [*(problem.what for problem in harmless), *notes]


def _pause_problems(state: StudyState) -> Iterator[ProblemView]:
    if state.state != "paused" or state.state_reason != PAUSED_AFTER_FAILURES:
        return
    name = state.study.name
    reason = next((each.because for each in reversed(state.lineage.models) if each.because), "")
    failures = "invalid sums" if state.study.is_analysis else "rollbacks"
    yield ProblemView(
        "study-paused",
        f"The study {name} was paused after repeated {failures}. The last one: {as_sentence(display_text(reason))}",
        "Look for a faulty site in the nodes' logs. Then resume the study, or stop it."
        if state.study.is_analysis
        else "Look for a site with faulty data or code, or too high a learning rate. Then resume the study, or stop "
        "it. Once resumed, it keeps its best model, but may train on from a worse one.",
        f"p2pfl-node study resume {name}",
        study=name,
        on="any node",
    )


def _site_problems(state: StudyState) -> Iterator[ProblemView]:
    name, history = state.study.name, state.progress.sites
    advice = "Ask its operator to check its data (units, labels) and its code. It can leave with study refuse."
    limited = {
        site: version
        for version in sorted(history.reports)[-RECENT_ROUNDS:]
        for site in limited_sites(state.study.of_training_sites(history.reports[version]), state.study.aggregation)
    }
    for site, version in sorted(limited.items()):
        description = (
            f"The update of {site} was scaled down: it exceeded the norm limit, on version {version} of {name}."
        )
        yield ProblemView("update-limited", description, advice, CHECK_COMMAND, site, name, on=site)
    for site, reason in find_outliers(history, state.study).items():
        description = f"The metrics of {site} stand apart in {name}: {reason}."
        yield ProblemView("metrics-outlier", description, advice, CHECK_COMMAND, site, name, on=site)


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
        effect = f"{', '.join(features)} and best-model selection have" if features else "best-model selection has"
        advice = "Give the sites more validation rows, and check that their task's evaluation works."
        if study.privacy.hides_row_counts and study.privacy.epsilon is None:
            advice += ' With privacy.site_metrics = "shared", a new study evaluates on all validation rows.'
        description = f"The rounds of {name} bring no metrics: {effect} no effect."
        yield ProblemView("no-metrics", description, advice, CHECK_COMMAND, study=name, on="each node")
    elif evaluations and all(each.loss >= DIVERGED_LOSS for each in evaluations):
        yield ProblemView(
            "diverged",
            f"The loss of {name} is NaN or infinite at one site or more, in every recent round.",
            "Check the sites' data and evaluation code, or start a study with a lower learning rate.",
            f"p2pfl-node model list --study {name}",
            study=name,
            on="any node",
        )
    # The default falls back to the loss by design, for tasks without an accuracy.
    elif evaluations and watched != ACCURACY and all(watched.get_value(each) is None for each in evaluations):
        yield ProblemView(
            "watch-undefined",
            f"rounds.watch has no effect: no recent evaluation of {name} defines {watched.name}.",
            "A class may have no validation rows. Add some, or start a study that watches another metric.",
            CHECK_COMMAND,
            study=name,
            on="each node",
        )


def _report_notes(state: StudyState, members: int) -> Iterator[str]:
    history, settings = state.progress.sites.reports, state.study.aggregation
    if not history or state.study.is_evaluation_only:
        return
    reports = state.study.of_training_sites(history[max(history)])
    weights = site_weights(reports, settings)
    heaviest, total = max(weights, key=weights.__getitem__), sum(weights.values())
    if len(reports) > 1 and 2 * weights[heaviest] > total:
        yield f"{heaviest} has {format_percent(weights[heaviest] / total)} of the weight, so it dominates the model."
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


def _setting_notes(state: StudyState) -> Iterator[str]:
    """Yield the settings that have no effect, but do no harm."""
    rounds, most_drop = state.study.rounds, state.study.aggregation.most_drop
    if rounds.patience and rounds.last and rounds.patience >= rounds.last:
        yield f"rounds.patience = {rounds.patience} has no effect: the study ends at rounds.last = {rounds.last}."
    if most_drop not in (1, Aggregation().most_drop) and not rounds.monitored_metric.is_proportion:
        yield f"The value of aggregation.most_drop has no effect, because {rounds.watch} is not a proportion."
