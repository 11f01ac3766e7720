"""Says which differences between a site's models its validation samples support, on nodes and in ``simulate``."""

from collections.abc import Iterator, Mapping

from appliance.node.summary.intervals import Interval
from appliance.protocol.metrics import ACCURACY, AUROC, MetricSpec
from appliance.sdk.views.summary import ModelName, Verdict

Pair = tuple[ModelName, ModelName]
"""A model, and its baseline."""
PAIRS: tuple[Pair, ...] = (("global", "alone"), ("personalized", "alone"), ("personalized", "global"))

_SUBJECTS = {"global": "the global model", "personalized": "the personalized model", "alone": "training alone"}
_CONTINUED_SUBJECT = "the initial model trained further alone"
_WORDS = {"better": "better", "worse": "worse", "unclear": "not clearly different"}


def choose_metric(watched: MetricSpec, *, has_binary_auroc: bool, has_accuracy: bool) -> MetricSpec | None:
    """Return the one metric by which to compare; None if none has an interval. A mean loss has no known variance."""
    if has_binary_auroc and watched != ACCURACY:
        return AUROC
    return ACCURACY if has_accuracy else None


def compare_intervals(intervals: Mapping[ModelName, Interval | None]) -> dict[Pair, Verdict]:
    """Return a verdict for each of ``PAIRS`` among these models. It is clear only if the intervals are disjoint."""
    verdicts: dict[Pair, Verdict] = {}
    for model, baseline in PAIRS:
        if model in intervals and baseline in intervals:
            verdicts[model, baseline] = _compare(intervals[model], intervals[baseline])
    return verdicts


def _compare(interval: Interval | None, baseline: Interval | None) -> Verdict:
    if interval is None or baseline is None:
        return "unclear"
    if interval.lower > baseline.upper:
        return "better"
    if interval.upper < baseline.lower:
        return "worse"
    return "unclear"


def name_pairs(verdicts: Mapping[Pair, Verdict]) -> dict[str, Verdict]:
    """Return the verdicts by their keys in JSON."""
    return {f"{model}_vs_{baseline}": verdict for (model, baseline), verdict in verdicts.items()}


def label_model(model: ModelName, initial: str | None) -> str:
    """Return the heading of a model's column. ``initial`` is that of the study."""
    if model == "alone" and initial is not None:
        return "initial + alone"
    return model


def describe_start(initial: str | None) -> Iterator[str]:
    """Yield what training alone means in a study with ``initial``."""
    if initial is not None:
        yield (
            f'Here, "alone" is the initial model ({initial}), trained further by the site alone. That model may '
            "already hold the other sites' training, so this does not show what a site would reach without them."
        )


def describe_verdicts(
    by_site: Mapping[str, Mapping[Pair, Verdict]],
    tested: MetricSpec | None,
    *,
    dependent: list[str],
    initial: str | None,
) -> Iterator[str]:
    """Yield the verdicts as sentences. ``dependent`` has the sites whose samples may overstate the evidence."""
    if tested is None:
        yield "No model is called better: that needs an accuracy, or a classifier's scores."
        return

    subjects = _SUBJECTS if initial is None else _SUBJECTS | {"alone": _CONTINUED_SUBJECT}
    for pair in PAIRS:
        clauses = []
        for verdict, words in _WORDS.items():
            names = [name for name in by_site if by_site[name].get(pair) == verdict and name not in dependent]
            if names:
                clauses.append(f"{words} at {', '.join(names)}")
        if clauses:
            model, baseline = pair
            yield f"Compared with {subjects[baseline]}, {subjects[model]} is {'; '.join(clauses)}."
    if dependent:
        yield f"No model is called better at {', '.join(dependent)}, where persons have several samples or are too few."
    yield f"This compares 95 % intervals of the {tested.name}, for independent samples."
