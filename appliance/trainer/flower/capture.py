"""Derives a study from two recordings of a ServerApp, or refuses the app with the reason.

The aggregation is identified by what it computes, so subclasses and hand-written loops work. Flower's own classes that
compute something else are refused by name too, because synthetic updates may not trigger their rule.
"""

from collections.abc import Collection, Iterator, Sequence

import numpy as np
from numpy.typing import NDArray

from appliance.common.errors import OperatorError
from appliance.common.shell import format_command
from appliance.trainer.flower.plan import ALL_SITES, Message, RecordedRound, Recording, differing_keys

_REPLACE = "To use ours instead, change the app to FedAvg, and set aggregation.strategy in the study"
_ROBUST = f'it compares single updates. {_REPLACE}, with privacy.exchange = "sealed"'
_ADAPTIVE = f"its formula is not that of fedadam and fedyogi here. {_REPLACE}"
_PRIVATE = "it clips updates or adds noise at the server, and a study has no server. A privacy measure is never dropped"
_REFUSED_STRATEGIES = {
    "DifferentialPrivacy": _PRIVATE,
    "DPFedAvg": _PRIVATE,
    "FedMedian": _ROBUST,
    "FedTrimmedAvg": _ROBUST,
    "Krum": _ROBUST,
    "MultiKrum": _ROBUST,
    "Bulyan": _ROBUST,
    "FedAdam": _ADAPTIVE,
    "FedYogi": _ADAPTIVE,
    "FedAdagrad": _ADAPTIVE,
    "QFedAvg": "it weights each update by the site's loss and norm, which secure aggregation hides",
}
"""The reason to reject a strategy, by the prefix of its class's name."""


def require_supported_strategy(strategies: Sequence[str]) -> None:
    """Raise OperatorError if a strategy, or one of its base classes, is known to differ from a study's."""
    for prefix, reason in _REFUSED_STRATEGIES.items():
        for name in strategies:
            if name.startswith(prefix):
                raise OperatorError(f"the app uses {name}: {reason}")


def identify_aggregation(runs: Sequence[Recording]) -> tuple[str, float, float]:
    """Return the metric that weights the updates, the server learning rate and the momentum.

    The metric is "" if all updates have the same weight. Raises OperatorError.
    """
    first_run = runs[0]
    rounds = _rounds_with_results(first_run)
    if not rounds:
        raise OperatorError(
            "the ServerApp never sends an aggregated model, so its strategy is unknown", remedy="run two rounds"
        )

    # An attempt in which the ServerApp has failed may be the only one with updates large enough to be clipped.
    attempts = list(runs)
    for run in runs:
        attempts.extend(run["unfinished"])
    ignores_zeros = zeroes_integers(runs)

    for weight_key in rounds[0]["means"]:
        blocks: list[NDArray[np.float64]] = []
        for attempt in attempts:
            blocks.extend(_scaled_steps(attempt, weight_key, first_run["epsilon"], ignores_zeros=ignores_zeros))
        rows = np.vstack(blocks)
        if not np.isfinite(rows).all():
            continue
        if server_step := _fit_server_step(rows):
            _require_identifiable_weight(weight_key, attempts)
            rate, momentum = server_step
            return weight_key, rate, momentum

    strategies = first_run["strategies"]
    name = strategies[0] if strategies else "the ServerApp"
    raise OperatorError(
        f"{name} computes neither FedAvg nor FedAvgM of all updates, weighted by an integer metric: it may filter, "
        "reweight or clip them, or add noise, which a study would drop"
    )


def _require_identifiable_weight(weight_key: str, attempts: Sequence[Recording]) -> None:
    """Raise OperatorError if the metric was the same in all replies, so that equal weights fit just as well."""
    with_results = [attempt for attempt in attempts if _rounds_with_results(attempt)]
    if all(weight_key in attempt.get("kept_integers", []) for attempt in with_results):
        option = format_command(["--accept", weight_key])
        raise OperatorError(
            f"with {option}, all replies have the same {weight_key}, so it is unknown whether that weights the updates",
            remedy="let the ServerApp run with any value of it",
        )


def zeroes_integers(runs: Sequence[Recording]) -> bool:
    """Return whether the ServerApp sets integer arrays to 0, as the in-place mean of ``flwr.server`` does."""
    return all(run.get("zeroes_integers") for run in runs)


def recording_notes(runs: Sequence[Recording]) -> Iterator[str]:
    """Yield a sentence for each surprise in the recordings that the study's author should know."""
    if zeroes_integers(runs):
        yield (
            "Flower's in-place mean sets integer arrays, such as BatchNorm's counters, to 0, and so does the study. "
            "FedAvg(inplace=False) averages them."
        )

    first_run, rising_run = runs
    if any(reply["has_dropped_arrays"] for reply in first_run["real"].values()):
        yield "The arrays in evaluation replies stay at the sites, and the ServerApp does not get them."

    attempts = [rising_run, *rising_run["unfinished"]]
    with_large_steps = [attempt for attempt in attempts if not attempt.get("has_relative_steps")]
    if not any(_rounds_with_results(attempt) for attempt in with_large_steps):
        yield "The ServerApp fails on large synthetic updates. Check that it does not clip them: the study would not."


def _rounds_with_results(run: Recording) -> list[RecordedRound]:
    """Return the training rounds whose aggregated model is known."""
    return [round_ for round_ in run["rounds"][1:] if round_["results"]]


def _fit_server_step(rows: NDArray[np.float64]) -> tuple[float, float] | None:
    """Return a learning rate and a momentum that reproduce the rows of ``_scaled_steps``, or None if none do."""
    inputs = rows[:, :2]
    steps = rows[:, 2]
    fitted = np.linalg.lstsq(inputs, steps, rcond=None)[0]

    fedavg = (1.0, 0.0)
    for rate, momentum in (fedavg, fitted.round(2), fitted.round(4), fitted.round(7)):
        predicted_steps = inputs @ [rate, momentum]
        is_within_rounding_error = abs(predicted_steps - steps).max() <= 1
        is_in_range = rate > 0 and 0 <= momentum < 1
        if is_within_rounding_error and is_in_range:
            return float(rate), abs(float(momentum))  # rounding may give -0.0
    return None


def _scaled_steps(
    run: Recording, weight_key: str, epsilon: Sequence[float], *, ignores_zeros: bool
) -> Iterator[NDArray[np.float64]]:
    """Yield an array [sampled values, 3] for each aggregated model, in units of each value's rounding error.

    The columns are the mean change of the updates, the ServerApp's previous step, and its step to this model.
    ``epsilon`` is the relative precision of each sampled value, and 0 for an integer. With ``ignores_zeros``, an
    integer that the ServerApp has set to 0 fits any step.
    """
    precision = np.array(epsilon)
    truncation_error = np.where(precision == 0, 1.0, 0.0)  # integers may be truncated
    previous_step: NDArray[np.float64] = np.zeros(())
    for round_ in _rounds_with_results(run):
        base = np.array(round_["base"])
        results = np.array(round_["results"])

        input_magnitude = np.maximum(abs(base), round_["magnitude"])
        magnitude = input_magnitude + abs(results).max(axis=0) + 1e-30  # never 0, because the error is a divisor
        roundings = round_["recipients"]["train"] + 8  # one for each update, and a margin
        relative_error = roundings * np.maximum(precision, 1e-7)
        error = relative_error * magnitude + truncation_error
        if ignores_zeros:
            error[(precision == 0) & ~results.any(axis=0)] = np.inf

        mean = np.array(round_["means"].get(weight_key, np.nan))
        previous_step = np.broadcast_to(previous_step, base.shape)
        for result in results:
            columns = np.column_stack([mean - base, previous_step, result - base])
            yield columns / error[:, None]
        previous_step = results[-1] - base


def common_messages(runs: Sequence[Recording], sites: int, accepted: Collection[str]) -> list[dict[str, Message]]:
    """Return each round's messages, which must depend neither on the site nor on the replies. Raises OperatorError."""
    first_run, second_run = runs
    first_rounds = _messages_by_round(first_run)
    second_rounds = _messages_by_round(second_run)

    first_steps = [set(messages) for messages in first_rounds]
    second_steps = [set(messages) for messages in second_rounds]
    if first_steps != second_steps:
        raise OperatorError(
            "the ServerApp's rounds depend on the results", remedy="remove its early stopping, and set rounds.patience"
        )

    training_rounds = first_run["rounds"][1:] + second_run["rounds"][1:]
    fewest = min(round_["recipients"]["train"] for round_ in training_rounds)
    if fewest < sites and ALL_SITES not in accepted:
        raise OperatorError(
            f"the app samples clients, {fewest} of {sites} in a round",
            remedy=f"to train at all sites, add --accept {ALL_SITES}",
        )

    causes = {}
    for first_messages, second_messages in zip(first_rounds, second_rounds, strict=True):
        for step, message in first_messages.items():
            for key in differing_keys(message, second_messages[step]):
                causes[key] = "the results, the time or chance"
    for run in runs:
        for key in run["by_site"]:
            causes[key] = "the site"

    if keys := causes.keys() - accepted:
        key = min(keys)
        option = format_command(["--accept", key])
        raise OperatorError(
            f"the config value {key} depends on {causes[key]}",
            remedy=f"to give all sites the values of one synthetic run, add {option}",
        )
    return first_rounds


def _messages_by_round(run: Recording) -> list[dict[str, Message]]:
    """Return the messages of each round, by step."""
    rounds = []
    for round_ in run["rounds"]:
        messages = {}
        if "train" in round_:
            messages["train"] = round_["train"]
        if "evaluate" in round_:
            messages["evaluate"] = round_["evaluate"]
        rounds.append(messages)
    return rounds
