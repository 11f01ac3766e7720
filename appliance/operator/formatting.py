"""Sentences about studies, rounds and models: what the cluster learns now, and whether the models get better."""

from collections.abc import Iterator

from appliance.common.absence import REASONS, REFUSED, any_of, listed, still_training
from appliance.common.metrics import ACCURACY, LOSS, MetricSpec, by_chance
from appliance.common.model_metadata import Gain, MetricName, Metrics
from appliance.operator.views import ProblemView, QualityView, Status, StudyView

# Durations in words.


SECONDS_A_DAY, SECONDS_AN_HOUR, SECONDS_A_MINUTE = 86_400, 3600, 60


def duration(seconds: float) -> str:
    """Return a text such as "40 s", "12 min", "3 h 20 min" or "12 days"."""
    whole = round(seconds)
    if whole < 2 * SECONDS_A_MINUTE:
        return f"{whole} s"
    if whole < 2 * SECONDS_AN_HOUR:
        return f"{whole // SECONDS_A_MINUTE} min"
    if whole >= 2 * SECONDS_A_DAY:
        return f"{whole // SECONDS_A_DAY} days"
    return f"{whole // SECONDS_AN_HOUR} h {whole % SECONDS_AN_HOUR // SECONDS_A_MINUTE} min"


def ends(days: float) -> str:
    """Return a text such as "has ended", "ends in 5 hours" or "ends in 12 days"."""
    if days <= 0:
        return "has ended"
    if days < 2:
        return f"ends in {days * 24:.0f} hours"
    return f"ends in {days:.0f} days"


APPROVED_WITHIN_S = 10.0
"""Sites that accept every study approve a new one within this time."""
_START = "p2pfl-node study start FILE"

_NAMES: dict[MetricName, str] = {
    "accuracy": "Right answers",
    "f1": "F1",
    "auroc": "AUROC",
    "average_precision": "Average precision",
    "loss": "Loss",
}


def _queue(status: Status) -> list[StudyView]:
    return [study for study in status.studies if study.state in ("training", "waiting")]


def idle(status: Status) -> tuple[str, str] | None:
    """Return why nothing is trained, in a few words and in a sentence with what to do; None if a study trains.

    This is not a problem: an operator has stopped the training, or has not started a study yet.
    """
    queue = _queue(status)
    paused = [study.name for study in status.studies if study.state == "paused"]
    if queue and all(study.lacks for study in queue):
        waits = f"{listed([study.name for study in queue])} {'waits' if len(queue) == 1 else 'wait'}"
        is_small = all(study.needs > len(status.voters) for study in queue)
        return "Nothing trains yet.", f"{waits} for {'more sites' if is_small else 'approvals'}."
    if queue or (not status.studies and status.is_beginning):
        return None
    if paused:
        rest = f"{listed(paused)} {'is' if len(paused) == 1 else 'are'} paused"
        return "Training is paused.", f"{rest}. p2pfl-node study resume {paused[0]} lets it go on."
    if status.studies:
        return "All studies are finished.", f"No study is left to train. {_START} starts the next one."
    return "There is no study.", f"There is nothing to train. {_START} starts a study."


def waits_for_approval(status: Status) -> Iterator[ProblemView]:
    """Yield a problem for each study that too few sites have approved, with the sites that should decide."""
    for study in _queue(status):
        if not study.lacks or study.age_s < APPROVED_WITHIN_S:
            continue
        undecided = [node for node, site in study.sites.items() if site.reason == REASONS["approval"]]
        if study.needs > len(status.voters):  # some were lost for good
            todo, command = "Add nodes to the cluster, or stop the study, and start one that needs fewer sites.", "stop"
        elif len(undecided) < study.lacks:
            todo, command = "Too many sites have refused it. Stop it, and start one that they approve.", "stop"
        else:
            todo = f"Look at it there (p2pfl-node study show {study.name}), then approve or refuse it."
            command = "approve"
        what = f"The study {study.name} {study.text}."
        on = "any node" if command == "stop" else any_of(undecided, study.lacks)
        command = f"p2pfl-node study {command} {study.name}"
        yield ProblemView("approvals", what, todo, command, study=study.name, since_s=study.age_s, on=on)


def underway(status: Status) -> str:
    """Return a text such as "Round 42: 4 of 5 have finished training, not yet node3."."""
    if nothing := idle(status):
        return nothing[1]
    if status.leader is None:
        return f"Round {status.round} waits for a leader."
    able = [study for study in _queue(status) if not study.lacks]
    present = next((study for study in able if study.state == "training"), able[0] if able else None)
    if present is None or present.model is None:
        of = f" of {present.name}" if present and len(status.studies) > 1 else ""
        return f"The first model{of} is on its way."
    return f"{present.name} comes next." if present.state == "waiting" else _round(status, present)


def _round(status: Status, study: StudyView) -> str:
    training = [node for node, site in status.sites.items() if site.state == "training"]
    if study.only_judges:
        # This round also waits for missing sites.
        waits = [node for node, site in study.sites.items() if site.state != "finished" and site.reason != REFUSED]
        asked = sum(site.reason != REFUSED for site in study.sites.values())
        return f"Round {status.round}: {still_training(asked, waits, 'judge')}."
    expected = len(training) + sum(site.state == "finished" for site in status.sites.values())
    if not expected:
        return f"Round {status.round} comes next."
    if study.is_ending:
        return f"Round {status.round}: the sites judge the last model."
    if len(training) == expected > 1:
        return f"Round {status.round}: all {expected} sites are training."
    return f"Round {status.round}: {still_training(expected, training)}."


def trend(status: Status) -> str:
    """Say whether the model is getting better."""
    if any(study.name == status.study and study.only_judges for study in status.studies):
        return "Nothing is trained: the sites judge a finished model."
    return _progress(status)


def _progress(status: Status) -> str:
    model, judged, best = status.model, status.judged, status.best
    if model is not None and model.rolled_back_to is not None:
        return f"Training went back to version {model.rolled_back_to}: {sentence(model.because)}"
    # Version 1 may be untrained, too: made only of the sums that sites tell about their columns.
    if judged is None or (best is None and judged.version <= 1):
        return "No trained model is judged yet."
    if best is None or best.version == judged.version:
        return f"Version {judged.version} is the best so far."
    measure = MetricSpec(status.watch, status.better)
    was, present = measure.value_of(best.metrics), measure.value_of(judged.metrics)
    if was is None or present is None:
        return f"Version {best.version} is the best so far."
    noise = 2**0.5 * by_chance(was, best.metrics.samples) if measure.is_share else 0.0
    if measure.gain(was, present) <= noise:
        return f"Version {judged.version} is as good as the best one, version {best.version}."
    name = f"{named(measure.name)} " if measure.name != "accuracy" else ""
    return f"Version {best.version} was better: {name}{said(measure, was)}{'' if name else ' right answers'}."


def quality(status: Status) -> QualityView | None:
    """Return the watched metric, and always F1: a model that never finds a rare class can have a high accuracy."""
    if status.judged is None:
        return None
    metrics = status.judged.metrics
    measure = judged_by(metrics, MetricSpec(status.watch, status.better))
    also = "" if metrics.f1 is None or measure.name == "f1" else f"F1 {percent(metrics.f1)}; "
    if measure.name == "loss" and metrics.usual is not None:
        also += f"{percent(metrics.accuracy)} right answers ({percent(metrics.usual)} have the most common one); "
    if measure == LOSS:  # a loss alone says little
        also += "".join(f"{name} {value:.4g}; " for name, value in metrics.own.items())
    has_budget = any(study.name == status.study and study.epsilon is not None for study in status.studies)
    noise = ", with noise" if has_budget else ""
    detail = f"{also}version {status.judged.version}, on {metrics.samples:,} rows of all sites{noise}"
    return QualityView(named(measure.name), _figure(measure, metrics), detail, _here(status, noise))


def _here(status: Status, noise: str) -> str:
    if status.here is None or status.judged is None:
        return ""
    watched, metrics = MetricSpec(status.watch, status.better), status.here.metrics
    measure = judged_by(metrics, watched)  # without rows of some class, a site lacks some metrics
    of = "" if measure == judged_by(status.judged.metrics, watched) else f"{named(measure.name)}: "
    version = "" if status.here.version == status.judged.version else f", version {status.here.version}"
    here = f"{of}{_figure(measure, metrics)} on the {metrics.samples:,} rows of this site{version}"
    # A comparison at this site has no noise.
    return here + (noise if status.here.gain is None else _gain(status.here.gain, measure))


def _gain(gain: Gain, measure: MetricSpec) -> str:
    """Return whether joining the cluster pays for this site, if its held-out rows can tell."""
    if gain.why:
        return f"; it has no model of its own: {gain.why}"
    of_both = [("alone", gain.alone), ("with its own part", gain.own)]
    figures = ", ".join(f"{name} {_figure(measure, metrics)}" for name, metrics in of_both if metrics is not None)
    worth = {None: "too few rows to tell whether joining pays", True: "joining pays", False: "alone it does better"}
    return f"; {figures}: {worth[gain.pays]}"


def judged_by(metrics: Metrics, watched: MetricSpec) -> MetricSpec:
    """Return the watched measure; if the metrics lack it, the accuracy or the loss."""
    if watched.value_of(metrics) is not None:
        return watched
    return ACCURACY if metrics.has_accuracy else LOSS


def named(metric: MetricName) -> str:
    """Return a metric's name for people."""
    return _NAMES.get(metric, metric)


def said(measure: MetricSpec, value: float) -> str:
    """Return a value as text, such as "95.9 %", or "0.3104" for a loss."""
    if measure.is_share:
        return percent(value)
    return f"{value:,.0f}" if 1000 <= abs(value) < 1e15 else f"{value:.4g}"


def in_short(study: StudyView) -> str:
    """Return the watched metric of a study's newest judged model, such as "AUROC: 95.9 %"; empty before the first."""
    if study.metrics is None:
        return ""
    measure = judged_by(study.metrics, MetricSpec(study.watch, study.better))
    return f"{named(measure.name)}: {_figure(measure, study.metrics)}"


def _figure(measure: MetricSpec, metrics: Metrics) -> str:
    value = measure.value_of(metrics)
    return "" if value is None else said(measure, value)


def percent(share: float) -> str:
    """Return a text such as "95.9 %"."""
    return f"{100 * share:.1f} %"


def sentence(text: str) -> str:
    """Return a text that ends with a full stop, "!" or "?"."""
    return text if text.endswith((".", "!", "?")) else f"{text}."
