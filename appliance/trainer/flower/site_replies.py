"""Builds each site's reply to the following ServerApp, from the numbers that the site has shared.

This site's own reply gives only the structure. Its unshared numbers are NaN like those of the other sites: among NaNs,
a single number would pass for the maximum or the minimum of all sites.
"""

import math
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from typing import Any, TypedDict

from appliance.trainer.flower.plan import Message, Plan, Records, metric_items, scalar_metrics, stored_metric_name

MIN_SHARED_EXAMPLES = 10
"""Equals ``small_counts.MIN_VALIDATION_SAMPLES``, which the app's interpreter can't import."""
UNKNOWN_WEIGHT = 1
"""Stands for a training weight that is not shared. With NaN, the strategy could not compute the model."""
_MAX_LISTED_NAMES = 12
_MAX_NAME_LENGTH = 40
_STEP_NAMES = {"train": "training", "evaluate": "evaluation"}


class Evaluation(TypedDict):
    """``work_orders.SiteEvaluation`` as JSON."""

    samples: int
    metrics: dict[str, float]


@dataclass
class Gaps:
    """What the replies have lacked so far. The dictionaries have an entry for each step with a gap.

    Attributes:
        nan_keys: the keys whose numbers were NaN in some reply.
        copied_keys: the keys that had this site's value in all replies.
        failed_sites: the sites for which the ServerApp got an error reply.
        unknown_sites: the sites whose whole evaluation was NaN.
        unasked_sites: the sites that trained in a round in which the ServerApp sent them no message.
    """

    nan_keys: dict[str, set[str]] = field(default_factory=dict)
    copied_keys: dict[str, set[str]] = field(default_factory=dict)
    failed_sites: dict[str, set[str]] = field(default_factory=dict)
    unknown_sites: set[str] = field(default_factory=set)
    unasked_sites: set[str] = field(default_factory=set)
    has_unknown_weights: bool = False

    @property
    def may_break_app(self) -> bool:
        """Whether the ServerApp got something that it need not expect: NaN, or an error reply."""
        return bool(self.nan_keys or self.failed_sites)

    def describe(self) -> list[str]:
        """Return a sentence for each kind of gap."""
        notes = []
        if self.nan_keys:
            notes.append(f"The ServerApp got NaN for numbers that the sites did not share: {_by_step(self.nan_keys)}.")
        if self.unknown_sites:
            notes.append(
                f"In some rounds, the whole evaluation of {_join(self.unknown_sites)} was NaN. Sharing it needs "
                f'privacy.site_metrics = "shared", and a count of at least {MIN_SHARED_EXAMPLES} '
                "(or privacy.min_validation_samples). It may also have failed: see that site's status."
            )
        if self.has_unknown_weights:
            notes.append(f"It got {UNKNOWN_WEIGHT} for each training weight that was not shared.")
        if self.copied_keys:
            notes.append(f"All of its replies had copies of this site's values for: {_by_step(self.copied_keys)}.")
        if self.failed_sites:
            notes.append(
                f"It got error replies where a site did not train or shared no evaluation, so its figures for those "
                f"rounds are without {_by_step(self.failed_sites)}."
            )
        if self.unasked_sites:
            names = _join(self.unasked_sites)
            notes.append(f"In some rounds, it sent no message to {names}, so only its models include them.")
        return notes


def _by_step(names: Mapping[str, set[str]]) -> str:
    return "; ".join(f"{_join(names[step])} ({label})" for step, label in _STEP_NAMES.items() if step in names)


def _join(names: Collection[str]) -> str:
    listed = sorted(names)[:_MAX_LISTED_NAMES]
    text = ", ".join(name[:_MAX_NAME_LENGTH] for name in listed)
    if len(names) > len(listed):
        text += f" and {len(names) - len(listed)} more"
    return text


def shared_values(evaluation: Evaluation, plan: Plan) -> dict[str, float]:
    """Return a site's shared evaluation by the keys of the app."""
    values: dict[str, float] = {plan["count_key"]: evaluation["samples"]}
    metrics = evaluation["metrics"]
    for key, name in plan["metrics"].items():
        stored = stored_metric_name(name, plan["metrics"].values())
        if stored in metrics:
            values[key] = metrics[stored]
    return values


def may_have_few_examples(site: str, weights: Mapping[str, int], evaluations: Mapping[str, Evaluation]) -> bool:
    """Return whether a site may have withheld its evaluation because of its small count, and has not failed.

    The reports don't tell the two apart, so the count is estimated from the site's training weight, with a margin.
    The result only chooses between NaN and an error reply.
    """
    ratios = [each["samples"] / weights[name] for name, each in evaluations.items() if name in weights]
    if not ratios:
        return True
    if site not in weights:  # it did not train either
        return False
    return weights[site] * min(ratios) < 2 * MIN_SHARED_EXAMPLES


def fill_reply(own: Records, shared: Mapping[str, float], step: str, accepted: Collection[str], gaps: Gaps) -> Records:
    """Return a reply with the structure of ``own``, and the numbers in ``shared``. Adds the other keys to ``gaps``."""
    own_numbers = scalar_metrics(own)
    reply = {name: (kind, dict(items)) for name, (kind, items) in own.items()}

    for (name, key), value in metric_items(own).items():
        _, items = reply[name]
        # A ``NumPyClient`` may have one key in two records, of which the sites share one.
        is_shared = key in shared and _is_number(value) and repr(value) == repr(own_numbers[key])
        is_accepted_integer = key in accepted and isinstance(value, int)
        if is_shared:
            items[key] = _with_type_of(value, shared[key])
        elif is_accepted_integer or not _has_numbers(value):
            gaps.copied_keys.setdefault(step, set()).add(key)
        else:
            items[key] = [math.nan] * len(value) if isinstance(value, list) else math.nan
            gaps.nan_keys.setdefault(step, set()).add(key)

    # A metric may be undefined at this site only, such as an AUC on one class.
    own_keys = {key for _, key in metric_items(own)}
    if step == "evaluate" and (record := _metrics_record(reply)) is not None:
        record.update({key: value for key, value in shared.items() if key and key not in own_keys})
    return reply


def _metrics_record(reply: Records) -> dict[str, Any] | None:
    """Return the items of the record in which an evaluation reply has the app's metrics."""
    names = [name for name, (kind, _) in reply.items() if kind == "MetricRecord"]
    if "evaluateres.metrics" in reply:  # a ``NumPyClient``
        names = ["evaluateres.metrics"]
    if not names:
        return None
    items: dict[str, Any] = reply[names[0]][1]
    return items


def _is_number(value: object) -> bool:
    return type(value) in (int, float)  # isinstance would accept a bool


def _has_numbers(value: object) -> bool:
    if isinstance(value, list):
        return all(map(_is_number, value))
    return _is_number(value)


def _with_type_of(own: float, shared: float) -> float:
    """Return a shared number as an integer if this site's is one. Sites share all metrics as floats."""
    if isinstance(own, int) and math.isclose(shared, round(shared), rel_tol=1e-12):
        return round(shared)
    return float(shared)


def planned_evaluation_reply(message: Message, plan: Plan) -> Records:
    """Return the structure of an evaluation reply from the plan, for a site whose own evaluation always fails.

    The plan lacks the metrics' types, so whole numbers become integers, which also serve where floats do.
    """
    metrics: dict[str, Any] = dict.fromkeys(plan["metrics"], 0)
    for key in metrics.keys() & plan["accepted"]:
        metrics[key] = math.nan  # ``fill_reply`` would copy an integer
    is_numpy_client = "evaluateins.parameters" in message["records"]
    if not is_numpy_client:
        if plan["count_key"]:
            metrics[plan["count_key"]] = 0
        return {"metrics": ("MetricRecord", metrics)}

    metrics.pop("loss", None)
    return {
        "evaluateres.loss": ("MetricRecord", {"loss": 0.0}),
        "evaluateres.num_examples": ("MetricRecord", {"num_examples": 0}),
        "evaluateres.metrics": ("ConfigRecord", metrics),
        "evaluateres.status": ("ConfigRecord", {"code": 0, "message": "Success"}),
    }
