"""Derives a study from two recordings of a ServerApp, or refuses the app with the reason.

The aggregation is identified by what it computes, so subclasses and hand-written loops work. Flower's own classes that
compute something else are refused by name too, because synthetic updates may not trigger their rule.
"""

from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Any

import numpy as np

from appliance.common.errors import OperatorError
from appliance.trainer.flower.plan import ALL_SITES, Message, differing_keys

Recording = Mapping[str, Any]
"""The result of ``appliance.trainer.flower.recording``."""

_REPLACE = "To use ours instead, change the app to FedAvg, and set aggregation.strategy in the study"
_ROBUST = f'it compares single updates. {_REPLACE}, with privacy.exchange = "sealed"'
_ADAPTIVE = f"its formula is not that of fedadam and fedyogi here. {_REPLACE}"
_PRIVATE = "it clips updates or adds noise at the server, and a study has no server. A privacy measure is never dropped"
_REFUSED_STRATEGIES = {
    **dict.fromkeys(("DifferentialPrivacy", "DPFedAvg"), _PRIVATE),
    **dict.fromkeys(("FedMedian", "FedTrimmedAvg", "Krum", "MultiKrum", "Bulyan"), _ROBUST),
    **dict.fromkeys(("FedAdam", "FedYogi", "FedAdagrad"), _ADAPTIVE),
    "QFedAvg": "it weights each update by the site's loss and norm, which secure aggregation hides",
}
"""By the beginning of a class's name."""


def require_supported_strategy(strategies: Sequence[str]) -> None:
    """Raise OperatorError if a strategy, or one of its base classes, is known to differ from a study's."""
    for prefix, reason in _REFUSED_STRATEGIES.items():
        if name := next((each for each in strategies if each.startswith(prefix)), ""):
            raise OperatorError(f"the app uses {name}: {reason}")


def identify_aggregation(runs: Sequence[Recording]) -> tuple[str, float, float]:
    """Return the metric that weights the updates, the server learning rate and the momentum. Raises OperatorError."""
    rounds = [each for each in runs[0]["rounds"][1:] if each["results"]]
    if not rounds:
        raise OperatorError("the ServerApp never sends an aggregated model, so its strategy is unknown; run two rounds")
    for key in rounds[0]["means"]:
        # In units of the rounding error: the mean change, the previous step, and this step.
        rows = np.vstack([row for run in runs for row in _scaled_steps(run, key, runs[0]["epsilon"])])
        inputs, steps = rows[:, :2], rows[:, 2]
        if not np.isfinite(rows).all():
            break
        fitted = np.linalg.lstsq(inputs, steps, rcond=None)[0]
        for rate, momentum in ((1.0, 0.0), fitted.round(2), fitted.round(4), fitted.round(7)):
            if abs(inputs @ [rate, momentum] - steps).max() <= 1 and rate > 0 and 0 <= momentum < 1:
                return key, float(rate), abs(float(momentum))
    name = next(iter(runs[0]["strategies"]), "the ServerApp")
    raise OperatorError(
        f"{name} computes neither FedAvg nor FedAvgM of all updates, weighted by an integer metric: it may filter, "
        "reweight or clip them, or add noise, which a study would drop"
    )


def _scaled_steps(run: Recording, key: str, epsilon: Sequence[float]) -> Iterator[Any]:
    previous: Any = 0.0
    for each in (each for each in run["rounds"][1:] if each["results"]):
        base, results, precision = np.array(each["base"]), np.array(each["results"]), np.array(epsilon)
        magnitude = np.maximum(abs(base), each["magnitude"]) + abs(results).max(0) + 1e-30
        # Integers may be truncated.
        error = (each["recipients"]["train"] + 8) * np.maximum(precision, 1e-7) * magnitude + (precision == 0)
        change = np.array(each["means"].get(key, np.nan)) - base
        yield from (np.c_[change, previous + 0 * base, result - base] / error[:, None] for result in results)
        previous = results[-1] - base


def common_messages(runs: Sequence[Recording], sites: int, accepted: Collection[str]) -> list[dict[str, Message]]:
    """Return each round's messages, which must depend neither on the site nor on the replies. Raises OperatorError."""
    one, other = (
        [{step: each[step] for step in ("train", "evaluate") if step in each} for each in run["rounds"]] for run in runs
    )
    if [*map(set, one)] != [*map(set, other)]:
        raise OperatorError(
            "the ServerApp's rounds depend on the results; remove its early stopping, and set rounds.patience"
        )
    fewest = min(each["recipients"]["train"] for run in runs for each in run["rounds"][1:])
    if fewest < sites and ALL_SITES not in accepted:
        raise OperatorError(
            f"the app samples clients, {fewest} of {sites} in a round; to train at all sites, add --accept {ALL_SITES}"
        )
    pairs = ((left[step], right[step]) for left, right in zip(one, other, strict=True) for step in left)
    varying = {key for pair in pairs for key in differing_keys(*pair)}
    causes = dict.fromkeys(varying, "the results, the time or chance")
    causes |= dict.fromkeys([key for run in runs for key in run["by_site"]], "the site")
    if keys := causes.keys() - accepted:
        key = min(keys)
        raise OperatorError(
            f"the config value {key} depends on {causes[key]}; to give all sites the values of one synthetic run, add "
            f"--accept {key}"
        )
    return one
