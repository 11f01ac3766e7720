"""Human-readable text for durations, study and round progress, and model metrics."""

from collections.abc import Iterator

from appliance.common.absence import REASONS, REFUSED, any_of, listed, still_training
from appliance.common.metrics import ACCURACY, LOSS, MetricSpec, by_chance
from appliance.common.model_metadata import Gain, MetricName, Metrics
from appliance.operator.views import ProblemView, QualityView, Status, StudyView

SECONDS_A_DAY, SECONDS_AN_HOUR, SECONDS_A_MINUTE = 86_400, 3600, 60


def duration(seconds: float) -> str:
    """Format a duration, e.g. "40 s", "12 min", "3 h 20 min" or "12 days"."""
    whole = round(seconds)
    if whole < 2 * SECONDS_A_MINUTE:
        return f"{whole} s"
    if whole < 2 * SECONDS_AN_HOUR:
        return f"{whole // SECONDS_A_MINUTE} min"
    if whole >= 2 * SECONDS_A_DAY:
        return f"{whole // SECONDS_A_DAY} days"
    return f"{whole // SECONDS_AN_HOUR} h {whole % SECONDS_AN_HOUR // SECONDS_A_MINUTE} min"


def ends(days: float) -> str:
    """Format the time until expiry, e.g. "has expired", "expires in 5 hours" or "expires in 12 days"."""
    if days <= 0:
        return "has expired"
    if days < 2:
        return f"expires in {days * 24:.0f} hours"
    return f"expires in {days:.0f} days"


APPROVED_WITHIN_S = 10.0
"""Time allowed for automatic approvals to arrive before missing approvals are reported as a problem."""
_START = "p2pfl-node study start FILE"

_NAMES: dict[MetricName, str] = {
    "accuracy": "Accuracy",
    "f1": "F1",
    "auroc": "AUROC",
    "average_precision": "Average precision",
    "loss": "Loss",
}


def _queue(status: Status) -> list[StudyView]:
    return [study for study in status.studies if study.state in ("training", "waiting")]


def idle(status: Status) -> tuple[str, str] | None:
    """Return why the cluster is idle, as a headline and a longer explanation, or None if a study is training.

    Being idle is not a problem: an operator has stopped the training, or has not started a study yet.
    """
    queue = _queue(status)
    paused = [study.name for study in status.studies if study.state == "paused"]
    if queue and all(study.lacks for study in queue):
        waits = f"{listed([study.name for study in queue])} {'is' if len(queue) == 1 else 'are'} waiting"
        is_small = all(study.needs > len(status.voters) for study in queue)
        return "Not training yet.", f"{waits} for {'more sites' if is_small else 'approvals'}."
    if queue or (not status.studies and status.is_beginning):
        return None
    if paused:
        rest = f"{listed(paused)} {'is' if len(paused) == 1 else 'are'} paused"
        return "Training is paused.", f"{rest}. Run p2pfl-node study resume {paused[0]} to continue."
    if status.studies:
        return "All studies are finished.", f"No study is left to train. Run {_START} to start another."
    return "No studies yet.", f"There is nothing to train. Run {_START} to start a study."


def waits_for_approval(status: Status) -> Iterator[ProblemView]:
    """Yield a problem for each study with too few approvals, naming the sites that have not decided."""
    for study in _queue(status):
        if not study.lacks or study.age_s < APPROVED_WITHIN_S:
            continue
        undecided = [node for node, site in study.sites.items() if site.reason == REASONS["approval"]]
        if study.needs > len(status.voters):  # members have been removed
            todo, command = "Add nodes to the cluster, or stop the study, and start one that needs fewer sites.", "stop"
        elif len(undecided) < study.lacks:
            todo, command = "Too many sites have refused it. Stop it, and start one that they approve.", "stop"
        else:
            todo = f"Review it at each site (p2pfl-node study show {study.name}), then approve or refuse it."
            command = "approve"
        what = f"The study {study.name} {study.text}."
        on = "any node" if command == "stop" else any_of(undecided, study.lacks)
        command = f"p2pfl-node study {command} {study.name}"
        yield ProblemView("approvals", what, todo, command, study=study.name, since_s=study.age_s, on=on)


def underway(status: Status) -> str:
    """Describe the current activity, e.g. "Round 42: all 5 sites are training."."""
    if nothing := idle(status):
        return nothing[1]
    if status.leader is None:
        return f"Round {status.round} is waiting for a leader."
    able = [study for study in _queue(status) if not study.lacks]
    present = next((study for study in able if study.state == "training"), able[0] if able else None)
    if present is None or present.model is None:
        of = f" of {present.name}" if present and len(status.studies) > 1 else ""
        return f"The initial model{of} is being prepared."
    return f"{present.name} is next." if present.state == "waiting" else _round(status, present)


def _round(status: Status, study: StudyView) -> str:
    training = [node for node, site in status.sites.items() if site.state == "training"]
    if study.only_judges:
        # An evaluation-only round also waits for missing sites.
        waits = [node for node, site in study.sites.items() if site.state != "finished" and site.reason != REFUSED]
        asked = sum(site.reason != REFUSED for site in study.sites.values())
        return f"Round {status.round}: {still_training(asked, waits, 'judge')}."
    expected = len(training) + sum(site.state == "finished" for site in status.sites.values())
    if not expected:
        return f"Round {status.round} is next."
    if study.is_ending:
        return f"Round {status.round}: the sites are evaluating the final model."
    if len(training) == expected > 1:
        return f"Round {status.round}: all {expected} sites are training."
    return f"Round {status.round}: {still_training(expected, training)}."


def trend(status: Status) -> str:
    """Describe whether the model is improving."""
    if any(study.name == status.study and study.only_judges for study in status.studies):
        return "Evaluation only: this study does not train."
    return _progress(status)


def _progress(status: Status) -> str:
    model, judged, best = status.model, status.judged, status.best
    if model is not None and model.rolled_back_to is not None:
        return f"Rolled back to version {model.rolled_back_to}: {sentence(model.because)}"
    # Version 1 may be untrained too, if it is the result of the statistics round.
    if judged is None or (best is None and judged.version <= 1):
        return "No trained model has been evaluated yet."
    if best is None or best.version == judged.version:
        return f"Version {judged.version} is the best so far."
    measure = MetricSpec(status.watch, status.better)
    was, present = measure.value_of(best.metrics), measure.value_of(judged.metrics)
    if was is None or present is None:
        return f"Version {best.version} is the best so far."
    noise = 2**0.5 * by_chance(was, best.metrics.samples) if measure.is_share else 0.0
    if measure.gain(was, present) <= noise:
        return f"Version {judged.version} is on par with the best, version {best.version}."
    name = f"{named(measure.name)} " if measure.name != "accuracy" else ""
    return f"Version {best.version} was better: {name}{said(measure, was)}{'' if name else ' accuracy'}."


def quality(status: Status) -> QualityView | None:
    """Summarize the watched metric, along with F1: a model that misses a rare class can still have high accuracy."""
    if status.judged is None:
        return None
    metrics = status.judged.metrics
    measure = judged_by(metrics, MetricSpec(status.watch, status.better))
    also = "" if metrics.f1 is None or measure.name == "f1" else f"F1 {percent(metrics.f1)}; "
    if measure.name == "loss" and metrics.usual is not None:
        also += f"accuracy {percent(metrics.accuracy)} (majority baseline {percent(metrics.usual)}); "
    if measure == LOSS:  # the loss alone is hard to interpret
        also += "".join(f"{name} {value:.4g}; " for name, value in metrics.own.items())
    has_budget = any(study.name == status.study and study.epsilon is not None for study in status.studies)
    noise = ", with DP noise" if has_budget else ""
    detail = f"{also}version {status.judged.version}, on {metrics.samples:,} samples from all sites{noise}"
    return QualityView(named(measure.name), _figure(measure, metrics), detail, _here(status, noise))


def _here(status: Status, noise: str) -> str:
    if status.here is None or status.judged is None:
        return ""
    watched, metrics = MetricSpec(status.watch, status.better), status.here.metrics
    measure = judged_by(metrics, watched)  # some metrics are undefined at a site that lacks a class
    of = "" if measure == judged_by(status.judged.metrics, watched) else f"{named(measure.name)}: "
    version = "" if status.here.version == status.judged.version else f", version {status.here.version}"
    here = f"{of}{_figure(measure, metrics)} on this site's {metrics.samples:,} samples{version}"
    # The comparison with the local model is computed without DP noise.
    return here + (noise if status.here.gain is None else _gain(status.here.gain, measure))


def _gain(gain: Gain, measure: MetricSpec) -> str:
    """Describe whether this site benefits from federation, if its validation set is large enough to tell."""
    if gain.why:
        return f"; no local model: {gain.why}"
    of_both = [("local only", gain.alone), ("personalized", gain.own)]
    figures = ", ".join(f"{name} {_figure(measure, metrics)}" for name, metrics in of_both if metrics is not None)
    worth = {None: "too few samples to compare", True: "federation helps", False: "local-only training is better"}
    return f"; {figures}: {worth[gain.pays]}"


def judged_by(metrics: Metrics, watched: MetricSpec) -> MetricSpec:
    """Return the watched metric if ``metrics`` includes it, otherwise accuracy, otherwise loss."""
    if watched.value_of(metrics) is not None:
        return watched
    return ACCURACY if metrics.has_accuracy else LOSS


def named(metric: MetricName) -> str:
    """Return a metric's display name."""
    return _NAMES.get(metric, metric)


def said(measure: MetricSpec, value: float) -> str:
    """Format a metric value, e.g. "95.9 %" for a ratio or "0.3104" for a loss."""
    if measure.is_share:
        return percent(value)
    return f"{value:,.0f}" if 1000 <= abs(value) < 1e15 else f"{value:.4g}"


def in_short(study: StudyView) -> str:
    """Format the watched metric of a study's latest evaluated model, e.g. "AUROC: 95.9 %"; "" if there is none."""
    if study.metrics is None:
        return ""
    measure = judged_by(study.metrics, MetricSpec(study.watch, study.better))
    return f"{named(measure.name)}: {_figure(measure, study.metrics)}"


def _figure(measure: MetricSpec, metrics: Metrics) -> str:
    value = measure.value_of(metrics)
    return "" if value is None else said(measure, value)


def percent(share: float) -> str:
    """Format a ratio as a percentage, e.g. "95.9 %"."""
    return f"{100 * share:.1f} %"


def sentence(text: str) -> str:
    """Append a full stop unless the text already ends with ".", "!" or "?"."""
    return text if text.endswith((".", "!", "?")) else f"{text}."
