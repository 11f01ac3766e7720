"""A study's lineage as flat results by round, which every export writes."""

from collections.abc import Iterable, Iterator
from typing import NamedTuple

from appliance.common.ids import NodeName
from appliance.protocol.metric_noise import Margins, margin_columns
from appliance.protocol.metrics import BUILTIN_METRICS, MetricSpec
from appliance.protocol.model_metadata import Metrics
from appliance.sdk.views.models import LineageEntry

KEY_COLUMNS = ("study", "version", "round", "site", "best", "rolled_back_to", "committed_at")
NOTE_COLUMN = "epsilon_note"
EPSILON_VALUES = ("epsilon", "epsilon_spent")
_ROUND_VALUES = (
    "updates",
    "samples",
    *EPSILON_VALUES,
    "duration_s",
    "training_s",
    "transfer_s",
    "waiting_s",
)
_SITE_VALUES = ("samples", "share", "norm")
_RATES = ("sensitivity", "specificity", "calibration_error")
_RESERVED = {*KEY_COLUMNS, NOTE_COLUMN, *_ROUND_VALUES, *_SITE_VALUES, "validation_samples"}


class Result(NamedTuple):
    """The numbers of one model version, either pooled or at one site.

    Attributes:
        round: the training round that produced the model, or 0 for the model that training started from. None for a
            version that is on no curve, such as a rollback.
        site: None for the pooled result.
    """

    entry: LineageEntry
    round: int | None
    site: NodeName | None
    values: dict[str, float]


def study_results(lineage: Iterable[LineageEntry], *, by_site: bool) -> Iterator[Result]:
    """Yield each version's pooled result, and with ``by_site`` also those that the sites have shared."""
    has_begun = False
    for entry in lineage:
        is_start = not has_begun and entry.metrics is not None and entry.rolled_back_to is None
        round_ = entry.study_round or (0 if is_start else None)
        has_begun = has_begun or round_ is not None
        yield Result(entry, round_, None, _metric_values(entry.metrics, entry.margins) | _numbers(entry, _ROUND_VALUES))
        for site, result in sorted(entry.sites.items()) if by_site else ():
            yield Result(
                entry, round_, site, _metric_values(result.metrics, result.margins) | _numbers(result, _SITE_VALUES)
            )


def _metric_values(metrics: Metrics | None, margins: Margins) -> dict[str, float]:
    if metrics is None:
        return {}
    built_in = {name: MetricSpec(name, better).get_value(metrics) for name, better in BUILTIN_METRICS.items()}
    values = {name: value for name, value in built_in.items() if value is not None} | _numbers(metrics, _RATES)
    for name, value in metrics.own.items():
        is_taken = name in _RESERVED or values.get(name, value) != value
        values[f"own.{name}" if is_taken else name] = value
    return values | margin_columns(margins) | {"validation_samples": metrics.samples}


def _numbers(source: object, names: Iterable[str]) -> dict[str, float]:
    return {name: value for name in names if isinstance(value := getattr(source, name), int | float)}
