"""Human-readable text for durations, study and round progress, and model metrics."""

import time
from collections.abc import Mapping, Sequence

from appliance.common.absence_reasons import (
    NOT_READY_REASONS,
    SITE_ABSENCE_TEXTS,
    format_names,
    format_training_progress,
)
from appliance.common.ids import NodeName, StudyName
from appliance.common.shell import format_command
from appliance.common.sizes import format_rate, format_size
from appliance.protocol.metric_noise import Margins, format_interval
from appliance.protocol.metrics import ACCURACY, LOSS, MetricSpec, margin_of_error
from appliance.protocol.model_metadata import ANALYSIS_ROUND, FINAL_EVALUATION, Gain, MetricName, Metrics
from appliance.sdk.views.members import MemberChangeView, MemberRequestView
from appliance.sdk.views.models import QualityView
from appliance.sdk.views.status import Status, TransferView
from appliance.sdk.views.studies import SiteView, StudyView

SECONDS_PER_DAY = 86_400
SECONDS_PER_HOUR = 3600
SECONDS_PER_MINUTE = 60
MAX_NAMED_STUDIES = 3


def format_duration(seconds: float) -> str:
    """Format a duration, e.g. "40 s", "12 min", "3 h 20 min" or "12 days"."""
    total_s = round(seconds)
    if total_s < 2 * SECONDS_PER_MINUTE:
        return f"{total_s} s"
    if total_s < 2 * SECONDS_PER_HOUR:
        return f"{total_s // SECONDS_PER_MINUTE} min"
    if total_s >= 2 * SECONDS_PER_DAY:
        return f"{total_s // SECONDS_PER_DAY} days"

    hours, remaining_s = divmod(total_s, SECONDS_PER_HOUR)
    minutes = remaining_s // SECONDS_PER_MINUTE
    return f"{hours} h {minutes} min"


def format_time_left(study: StudyView) -> str:
    """Format a study's estimated time, e.g. "about 12 min left", or "at most 12 min left" with early stopping."""
    if study.left_s is None:
        return ""
    qualifier = "at most" if study.patience else "about"
    duration = format_duration(max(1.0, study.left_s))
    return f"{qualifier} {duration} left"


def format_steps(status: Status) -> str:
    """Format this site's steps, e.g. "step 120 of 400 (about 3 min left in this round)"; "" if it has none."""
    steps = status.steps
    if steps is None:
        return ""

    text = f"step {steps.done:,}"
    if steps.expected is not None:
        text += f" of {steps.expected:,}"
    if steps.left_s is not None:
        text += f" (about {format_duration(max(1.0, steps.left_s))} left in this round)"
    return text


def describe_study(study: StudyView) -> str:
    """Describe a study's state with its time left, e.g. "is training: round 7 of 30, about 12 min left"."""
    if study.left_s is None:
        return study.text
    return with_privacy(f"is {study.phrase}, {format_time_left(study)}", study.privacy)


def describe_absent_sites(study: StudyView) -> str:
    """Return "3 of 5 sites took part; missing: ..."; empty unless a site has missed all training rounds."""
    sites_by_reason: dict[str, list[str]] = {}
    for site, past in study.participation.items():
        may_have_taken_part = past.present or past.unknown or past.since_round
        if not may_have_taken_part:
            reason = "; ".join(SITE_ABSENCE_TEXTS[absence] for absence in past.absences)
            sites_by_reason.setdefault(reason, []).append(site)
    if not sites_by_reason:
        return ""

    total = len(study.participation)
    present = total - sum(map(len, sites_by_reason.values()))
    groups = [f"{format_names(sites)} ({reason})" for reason, sites in sites_by_reason.items()]
    return f"{present} of {total} sites took part; missing: {', '.join(groups)}"


def describe_busy_sites(sites: Mapping[NodeName, SiteView]) -> str:
    """Return a text such as "node1 and node2 are busy with loans"; empty if no site does another study's work first."""
    sites_by_study: dict[StudyName, list[NodeName]] = {}
    for site, view in sites.items():
        if view.busy_with is not None:
            sites_by_study.setdefault(view.busy_with, []).append(site)

    clauses = []
    for study, names in sites_by_study.items():
        are = "is" if len(names) == 1 else "are"
        clauses.append(f"{format_names(names)} {are} busy with {study}")
    return "; ".join(clauses)


def with_privacy(state: str, privacy: str) -> str:
    """Append a study's privacy guarantee, if it has one, to a text about its state."""
    return f"{state}; privacy: {privacy}" if privacy else state


def describe_command(study: StudyView) -> str:
    """Return the command that ends a study's wait, with its purpose; "" if it does not wait.

    An approval takes two lines, because a review comes first.
    """
    if not study.command:
        return ""
    if study.proposal:
        if not study.awaits_approval:
            return f"to remove it: {study.command}"
        return f"to review it: p2pfl-node study show {study.name}\nto start it, as root: {study.command}"
    if study.state == "paused":
        return f"to resume {study.name}: {study.command}"
    if has_approvals(study):
        return f"to {study.kind.verb} {study.name} now: {study.command}"
    if study.awaits_approval:
        return f"to review it: p2pfl-node study show {study.name}\nat each site that agrees: {study.command}"
    return f"too few sites can approve it: {study.command}"


def describe_result(study: StudyView) -> str:
    """Return the command that prints an analysis's result, with its purpose."""
    content = "any valid tables" if study.has_failed else "the result"
    return f"to see {content}: p2pfl-node study result {study.name}"


def pause_command(names: Sequence[StudyName]) -> str:
    """Return the shell command that pauses the first few of these studies."""
    return " && ".join(f"p2pfl-node study pause {name}" for name in names[:MAX_NAMED_STUDIES])


def describe_transfer(transfer: TransferView) -> str:
    """Describe a node's transfer, e.g. "is receiving 12 MB of 16 MB at 47 Mbit/s, 3 s left"."""
    amount = f"{format_size(transfer.done)} of {format_size(transfer.total)}"
    if transfer.left_s is None:
        return f"is waiting for data: it has {amount}"
    return f"is receiving {amount} at {format_rate(transfer.bytes_per_s)}, {format_duration(transfer.left_s)} left"


def format_expiry(days: float) -> str:
    """Format the time until expiry, e.g. "has expired", "expires in 5 hours" or "expires in 12 days"."""
    if days <= 0:
        return "has expired"
    if days < 2:
        return f"expires in {days * 24:.0f} hours"
    return f"expires in {days:.0f} days"


APPROVAL_GRACE_S = 10.0
"""Time allowed for automatic approvals to arrive before missing approvals are reported as a problem."""
_START_COMMAND = "p2pfl-node study start FILE"
_NOT_EVALUATED_TEXT = "No trained model has been evaluated yet."
_MIN_DISPLAYED_MARGIN = 0.001
"""The smallest margin that a percentage with one decimal can show."""

_METRIC_NAMES: dict[MetricName, str] = {
    "accuracy": "Accuracy",
    "f1": "F1",
    "auroc": "AUROC",
    "average_precision": "Average precision",
    "loss": "Loss",
}


def has_approvals(study: StudyView) -> bool:
    """Return whether a study needs no further approvals."""
    return not study.lacks


def running_studies(studies: Sequence[StudyView]) -> list[StudyView]:
    """Return the studies that are training or computing sums."""
    return [study for study in studies if study.state == "training"]


def _open_studies(status: Status) -> list[StudyView]:
    return [study for study in status.studies if study.state in ("training", "waiting")]


def explain_idle(status: Status) -> tuple[str, str] | None:
    """Return why the cluster is idle, as a headline and a longer explanation, or None if a study is training.

    Being idle is not a problem: an operator has stopped the training, or has not started a study yet.
    """
    if "upgrade" in status.fault_areas:
        return "The upgrade is not committed yet.", "This node trains nothing until then."
    if not status.studies:
        if status.is_beginning:  # the cluster is starting its first study
            return None
        return "No studies yet.", f"There is nothing to train. Run {_START_COMMAND} to start a study."

    if open_studies := _open_studies(status):
        if any(has_approvals(study) for study in open_studies):
            return None
        return _explain_unapproved(status, open_studies)

    paused = [study for study in status.studies if study.state == "paused"]
    # A trial that has given way to another study is named only if the cluster has no other study.
    are_all_preempted = all(study.is_preempted for study in status.studies)
    if not are_all_preempted:
        paused = [study for study in paused if not study.is_preempted]
    if paused:
        return _explain_paused(paused)
    return "All studies are finished.", f"No study is left to train. Run {_START_COMMAND} to start another."


def explain_proposals(proposals: Sequence[StudyView], *, has_studies: bool) -> tuple[str, str] | None:
    """Return the texts of ``explain_idle`` for a node with nothing to run; None if its proposals don't change them."""
    if pending := [proposal.name for proposal in proposals if proposal.proposal == "pending"]:
        command = format_command(["p2pfl-node", "study", "show", pending[0]])
        explanation = f"This site has not decided on {format_names(pending)}. Run {command} to review it."
        return "A proposal awaits approval.", explanation
    if not proposals or has_studies:
        return None

    newest = proposals[-1]
    return "No study has started yet.", f"{newest.name} {newest.text}."


def _explain_unapproved(status: Status, open_studies: Sequence[StudyView]) -> tuple[str, str]:
    """Return the headline and the explanation for open studies that all lack approvals."""
    has_training = any(study.kind.has_model for study in open_studies)
    headline = "Not training yet." if has_training else "Not running yet."

    names = format_names([study.name for study in open_studies])
    are = "is" if len(open_studies) == 1 else "are"
    has_too_few_sites = all(study.needs > len(study.training_sites(status.site_names)) for study in open_studies)
    awaited = "more sites" if has_too_few_sites else "approvals"
    return headline, f"{names} {are} waiting for {awaited}."


def _explain_paused(paused: Sequence[StudyView]) -> tuple[str, str]:
    """Return the headline and the explanation for a cluster that is idle because these studies are paused."""
    has_training = any(study.kind.has_model for study in paused)
    headline = "Training is paused." if has_training else "The analysis is paused."

    names = format_names([study.name for study in paused])
    are = "is" if len(paused) == 1 else "are"
    return headline, f"{names} {are} paused. Run p2pfl-node study resume {paused[0].name} to continue."


def describe_activity(status: Status) -> str:
    """Describe the current activity, e.g. "Round 42: all 5 sites are training."."""
    if idle_texts := explain_idle(status):
        _, explanation = idle_texts
        return explanation
    if status.leader is None:
        if status.study_round:
            return f"Round {status.study_round} is waiting for a leader."
        return "The next round is waiting for a leader."

    running = running_studies(status.studies)
    if len(running) > 1:
        return " ".join(_describe_named_round(study) for study in running)

    candidates = running or [study for study in _open_studies(status) if has_approvals(study)]
    if not candidates:
        return "The initial model is being prepared."
    current = candidates[0]
    if current.needs_all_sites:
        return _describe_sum(current)

    if current.model is None:
        study_suffix = f" of {current.name}" if len(status.studies) > 1 else ""
        return f"The initial model{study_suffix} is being prepared."
    if current.state == "waiting":
        return f"The study {current.name} {current.text}."
    return _describe_round(status, current)


def _describe_named_round(study: StudyView) -> str:
    """Describe the round of one of several running studies."""
    if study.needs_all_sites:
        return _describe_sum(study)
    if progress := _describe_training_sites(study, study.sites):
        return f"Round {study.study_round} of {study.name}: {progress}"
    if busy := describe_busy_sites(study.sites):
        return f"The study {study.name} waits: {busy}."
    if study.is_ending or study.only_judges:
        return f"The sites are evaluating the model of {study.name}."
    if study.study_round is None:
        return f"The sites are computing statistics for {study.name}."
    return f"Round {study.study_round} of {study.name} is next."


def _describe_sum(study: StudyView) -> str:
    site_states = {site.state for site in study.sites.values()}
    is_computing = "training" in site_states and "missing" not in site_states
    if study.state != "training" or not is_computing:
        noun = "analysis" if study.is_analysis else "study"
        return f"The {noun} {study.name} {study.text}."

    pending = [node for node, site in study.sites.items() if site.state != "finished"]
    progress = format_training_progress(len(study.sites), pending, ANALYSIS_ROUND)
    return f"Sum {study.sums + 1} of {study.name}: {progress}."


def _describe_round(status: Status, study: StudyView) -> str:
    if study.only_judges:
        # An evaluation-only round also waits for missing sites, unless they can't run the study.
        left_out = ("refused", *NOT_READY_REASONS)
        sites = {node: site for node, site in study.sites.items() if site.absence not in left_out}
        pending = [node for node, site in sites.items() if site.state != "finished"]
        progress = format_training_progress(len(sites), pending, FINAL_EVALUATION)
        return f"{progress}."

    is_open = any(site.state in ("training", "finished") or site.busy_with for site in status.sites.values())
    if study.is_ending:
        if is_open:
            return "The sites are evaluating the final model."
        return "The final evaluation is next."
    if study.study_round is None:
        if is_open:
            return "The sites are computing statistics of their data."
        return "The statistics round is next."

    name = f"Round {study.study_round}"
    if study.max_rounds:
        name += f" of {study.max_rounds}"
    if is_open:
        return f"{name}: {describe_round_progress(status)}"
    return f"{name} is next."


def describe_round_progress(status: Status) -> str:
    """Describe the only running study's training round, e.g. "all 5 sites are training."; otherwise return ""."""
    running = running_studies(status.studies)
    if len(running) != 1 or status.leader is None:
        return ""
    return _describe_training_sites(running[0], status.sites)


def _describe_training_sites(study: StudyView, sites: Mapping[NodeName, SiteView]) -> str:
    """Describe how far the sites are in a study's training round; "" if no such round has begun."""
    is_evaluating = study.is_ending or study.only_judges
    if study.study_round is None or is_evaluating:
        return ""

    training = [node for node, site in sites.items() if site.state == "training"]
    finished = [node for node, site in sites.items() if site.state == "finished"]
    busy = [node for node, site in sites.items() if site.busy_with is not None]
    expected = len(training) + len(finished) + len(busy)
    if not expected:
        return ""

    if busy and not training:
        return f"{describe_busy_sites(sites)}."
    are_all_training = len(training) == expected and not study.validation_only
    if are_all_training and expected > 1:
        return f"all {expected} sites are training."
    return f"{format_training_progress(expected, [*training, *busy])}."


def describe_trend(status: Status) -> str:
    """Describe whether the model is improving."""
    if any(study.name == status.study and study.only_judges for study in status.studies):
        return "Evaluation only: this study does not train."
    if any(study.name == status.study and study.has_unchanged_weights for study in status.studies):
        return "Training changed no weight."
    return _compare_with_best(status)


def _last_validation_change(status: Status) -> int:
    """Return the first version with the present validation set; 0 if that set has not changed."""
    for study in status.studies:
        if study.name == status.study:
            return max(study.data.validation_changes, default=0)
    return 0


def _separating_revision(status: Status, earlier: int, later: int) -> int | None:
    """Return the revision that makes the metrics of two versions incomparable; None if there is none."""
    for study in status.studies:
        if study.name == status.study:
            revision = study.data.comparable_revision(later)
            if revision != study.data.comparable_revision(earlier):
                return revision
    return None


def _compare_with_best(status: Status) -> str:
    model = status.model
    if model is not None and model.rolled_back_to is not None:
        return f"Rolled back to version {model.rolled_back_to}: {as_sentence(model.because)}"

    evaluated = status.judged
    best = status.best
    if any(study.is_without_metrics for study in status.studies if study.name == status.study):
        return "The script shares no metrics."
    if evaluated is None:
        return _NOT_EVALUATED_TEXT
    # Version 1 may be untrained too, if the first round only collected statistics of the sites' data.
    if best is None and evaluated.version <= 1:
        return _NOT_EVALUATED_TEXT

    changed_at = _last_validation_change(status)
    if best is None and changed_at:
        return "No model has metrics on the changed data."
    if best is None or best.version == evaluated.version:
        return f"Version {evaluated.version} is the best so far."
    if revision := _separating_revision(status, best.version, evaluated.version):
        return f"The best, version {best.version}, is from before revision {revision}."
    if best.version < changed_at <= evaluated.version:
        return f"The best, version {best.version}, has another validation set."

    metric = MetricSpec(name=status.watch, better=status.better)
    best_value = metric.get_value(best.metrics)
    latest_value = metric.get_value(evaluated.metrics)
    if best_value is None or latest_value is None:
        return f"Version {best.version} is the best so far."

    sampling_error = 0.0
    if metric.is_proportion:
        # The difference of two estimates has twice the variance of one estimate.
        sampling_error = 2**0.5 * margin_of_error(best_value, best.metrics.samples)
    noise = best.margins.get(metric.name, 0.0) + evaluated.margins.get(metric.name, 0.0)
    if metric.improvement(best_value, latest_value) <= sampling_error + noise:
        return f"Version {evaluated.version} is on par with the best, version {best.version}."

    score = format_metric_value(metric, best_value, best.margins)
    if metric.name == "accuracy":
        return f"Version {best.version} was better: {score} accuracy."
    return f"Version {best.version} was better: {metric_display_name(metric.name)} {score}."


def build_quality_view(status: Status) -> QualityView | None:
    """Summarize the metric that selects the best model, plus F1: accuracy can be high despite missing a rare class."""
    if status.judged is None:
        return _local_quality_view(status)
    metrics = status.judged.metrics
    watched = MetricSpec(name=status.watch, better=status.better)
    metric = select_metric(metrics, watched)

    details = []
    if metrics.f1 is not None and metric.name != "f1":
        details.append(f"F1 {format_percent(metrics.f1)}")
    majority_baseline = metrics.usual
    if metric.name == "loss" and majority_baseline is not None:
        baseline = format_percent(majority_baseline)
        details.append(f"accuracy {format_percent(metrics.accuracy)} (majority baseline {baseline})")
    if metric == LOSS:  # the loss alone is hard to interpret
        details += metrics.format_custom(".4g")

    has_noise = any(study.name == status.study and study.has_noisy_metrics for study in status.studies)
    noise_note = ", with DP noise" if has_noise else ""
    details.append(f"version {status.judged.version}, on {metrics.samples:,} pooled samples{noise_note}")

    here, local_score = _describe_local_quality(status, noise_note)
    return QualityView(
        name=metric_display_name(metric.name),
        value=_format_metric(metric, metrics, status.judged.margins),
        detail="; ".join(details),
        here=here,
        local_score=local_score,
    )


def _local_quality_view(status: Status) -> QualityView | None:
    """Return this site's own comparison, for a study in which no site shares metrics; None if it has none."""
    if status.here is None or status.here.gain is None:
        return None

    metrics = status.here.metrics
    metric = select_metric(metrics, MetricSpec(name=status.watch, better=status.better))
    score = f"{_format_metric(metric, metrics)} on this site's {metrics.samples:,} samples"
    score += f", version {status.here.version}"
    return QualityView(
        name=metric_display_name(metric.name),
        value="unknown",
        detail="no site has shared metrics",
        here=score + _describe_gain(status.here.gain, metric),
        local_score=score,
    )


def _describe_local_quality(status: Status, noise_note: str) -> tuple[str, str]:
    """Return the model's score at this site, with and without the comparison with the site's local models.

    Both texts are empty until there is a local and a pooled evaluation.
    """
    if status.here is None or status.judged is None:
        return "", ""

    watched = MetricSpec(name=status.watch, better=status.better)
    metrics = status.here.metrics
    metric = select_metric(metrics, watched)  # some metrics are undefined at a site that lacks a class
    pooled_metric = select_metric(status.judged.metrics, watched)

    value = _format_metric(metric, metrics, status.here.margins)
    score = f"{value} on this site's {metrics.samples:,} samples"
    if metric != pooled_metric:
        score = f"{metric_display_name(metric.name)}: {score}"
    if status.here.version != status.judged.version:
        score += f", version {status.here.version}"

    if status.here.gain is None:
        score += noise_note
        return score, score
    comparison = _describe_gain(status.here.gain, metric)  # the comparison is computed without DP noise
    return score + comparison, score


def _describe_gain(gain: Gain, metric: MetricSpec) -> str:
    """Describe whether this site benefits from federation, if its validation set is large enough to tell."""
    local_only = gain.alone
    personalized = gain.own
    fallback_reason = gain.why
    if personalized is not None and local_only is None:  # a script's personal epochs
        text = f"; personalized {_format_metric(metric, personalized)}"
        if metric != LOSS:
            text += f" (loss {_format_metric(LOSS, personalized)} against {_format_metric(LOSS, gain.together)})"
        return f"{text}; {gain.why}" if gain.why else text
    if fallback_reason and local_only is None:
        return f"; no local model: {fallback_reason}"

    scores = []
    if local_only is not None:
        scores.append(f"local only {_format_metric(metric, local_only)}")
    if personalized is not None:
        scores.append(f"personalized {_format_metric(metric, personalized)}")

    if gain.is_beneficial is None:
        conclusion = "too few samples to compare"
    elif gain.is_beneficial:
        conclusion = "federation helps"
    else:
        conclusion = "local-only training is better"

    text = f"; {', '.join(scores)}: {conclusion}"
    if fallback_reason:
        text += f"; the global model predicts: {fallback_reason}"
    return text


def select_metric(metrics: Metrics, watched: MetricSpec) -> MetricSpec:
    """Return ``watched`` if ``metrics`` has a value for it, otherwise accuracy, otherwise loss."""
    if watched.get_value(metrics) is not None:
        return watched
    return ACCURACY if metrics.has_accuracy else LOSS


def metric_display_name(metric: MetricName) -> str:
    """Return a metric's display name."""
    return _METRIC_NAMES.get(metric, metric)


def metric_label(metric: MetricName) -> str:
    """Return a metric's name as it is written inside a sentence or a table heading, e.g. "accuracy" or "AUROC"."""
    name = metric_display_name(metric)
    is_acronym = name.isupper()
    if metric in _METRIC_NAMES and not is_acronym:
        return name.lower()
    return name


def format_deciding_metrics(names: Sequence[str]) -> str:
    """Format ``StudyView.decided_by``, e.g. "AUROC (loss at some sites)"."""
    return names[0] + "".join(f" ({name} at some sites)" for name in names[1:])


def format_metric_value(metric: MetricSpec, value: float, margins: Margins | None = None) -> str:
    """Format a metric value, e.g. "95.9 %" for a ratio, "0.3104" for a loss, or "95.9 ± 2.1 %" with DP noise."""
    margin = margins.get(metric.name) if margins else None
    if margin:
        if metric.is_proportion:
            displayed_margin = max(margin, _MIN_DISPLAYED_MARGIN)
            return f"{100 * value:.1f} ± {format_percent(displayed_margin)}"
        return format_interval(value, margin)

    if metric.is_proportion:
        return format_percent(value)
    if 1000 <= abs(value) < 1e15:
        return f"{value:,.0f}"
    return f"{value:.4g}"


def format_study_metric(study: StudyView) -> str:
    """Format the monitored metric of a study's best model, e.g. "AUROC: 95.9 %"; "" if it has no best model."""
    if study.best is None:
        return ""
    watched = MetricSpec(name=study.watch, better=study.better)
    metric = select_metric(study.best.metrics, watched)
    value = _format_metric(metric, study.best.metrics, study.best.margins)
    return f"{metric_display_name(metric.name)}: {value}"


def _format_metric(metric: MetricSpec, metrics: Metrics, margins: Margins | None = None) -> str:
    value = metric.get_value(metrics)
    return "" if value is None else format_metric_value(metric, value, margins)


def format_percent(ratio: float) -> str:
    """Format a ratio as a percentage, e.g. "95.9 %"."""
    return f"{100 * ratio:.1f} %"


def as_sentence(text: str) -> str:
    """Append a full stop unless the text already ends with ".", "!" or "?"."""
    return text if text.endswith((".", "!", "?")) else f"{text}."


def format_member_request(request: MemberRequestView) -> list[str]:
    """Return a pending request's sentence, and lines with its fingerprint and command."""
    lines = [request.text]
    if request.fingerprint:
        lines.append(f"fingerprint {request.fingerprint}")
    if request.command:
        lines.append(f"to agree: {request.command}")
    return lines


def format_member_change(change: MemberChangeView) -> str:
    """Return a past membership change with its time."""
    timestamp = time.strftime("%Y-%m-%d %H:%M", time.gmtime(change.at))
    return f"{timestamp} UTC: {change.text}"


def describe_personal_epochs(gain: Gain, watched: MetricSpec) -> str:
    """Compare a script's personalized model with the global model; return "" for any other comparison."""
    if gain.own is None or gain.alone is not None:
        return ""
    metric = select_metric(gain.together, watched)
    score = f"{metric_display_name(metric.name)} on this site's {gain.together.samples:,} samples"
    return f"{score}: global {_format_metric(metric, gain.together)}{_describe_gain(gain, metric)}."
