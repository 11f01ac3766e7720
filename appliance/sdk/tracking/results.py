"""A study's lineage as flat results by round, which every export writes."""

from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

from msgspec import Struct
from msgspec.structs import asdict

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
_RESERVED = {*KEY_COLUMNS, NOTE_COLUMN, *_ROUND_VALUES, *_SITE_VALUES, "validation_samples", "revision"}


class Result(NamedTuple):
    """The numbers of one model version, either pooled or at one site.

    Attributes:
        round: the training round that produced the model, or 0 for the model that training started from. None for a
            version that is on no curve, such as a rollback.
        site: the site that has reported the values; None for the pooled result.
        values: the metrics and the round's measurements, by column name.
    """

    entry: LineageEntry
    round: int | None
    site: NodeName | None
    values: dict[str, float]


def study_results(lineage: Sequence[LineageEntry], *, by_site: bool) -> Iterator[Result]:
    """Yield each version's pooled result, and with ``by_site`` also the results that the sites have shared."""
    is_amended = any(entry.revision > 1 for entry in lineage)
    has_begun = False
    for entry in lineage:
        round_ = _curve_round(entry, has_begun=has_begun)
        if round_ is not None:
            has_begun = True

        pooled_values = _metric_values(entry.metrics, entry.margins) | _numbers(entry, _ROUND_VALUES)
        if is_amended:
            pooled_values["revision"] = entry.revision
        yield Result(entry=entry, round=round_, site=None, values=pooled_values)

        if by_site:
            for site, result in sorted(entry.sites.items()):
                site_values = _metric_values(result.metrics, result.margins) | _numbers(result, _SITE_VALUES)
                yield Result(entry=entry, round=round_, site=site, values=site_values)


def _curve_round(entry: LineageEntry, *, has_begun: bool) -> int | None:
    """Return a version's ``Result.round``. ``has_begun`` says whether an earlier version is on the curve."""
    if entry.study_round:
        return entry.study_round
    if has_begun:
        return None
    is_starting_model = entry.metrics is not None and entry.rolled_back_to is None
    return 0 if is_starting_model else None


def _metric_values(metrics: Metrics | None, margins: Margins) -> dict[str, float]:
    """Return the metrics and their margins by column name. A custom metric gets ``own.`` if its name is taken."""
    if metrics is None:
        return {}

    values = {}
    for name, better in BUILTIN_METRICS.items():
        value = MetricSpec(name=name, better=better).get_value(metrics)
        if value is not None:
            values[name] = value
    values.update(_numbers(metrics, _RATES))

    for name, value in metrics.own.items():
        has_other_value = values.get(name, value) != value
        if name in _RESERVED or has_other_value:
            values[f"own.{name}"] = value
        else:
            values[name] = value

    values.update(margin_columns(margins))
    values["validation_samples"] = metrics.samples
    return values


def _numbers(source: Struct, names: Iterable[str]) -> dict[str, float]:
    """Return the named fields of a struct, without the fields that are None or unset."""
    fields = asdict(source)
    return {name: fields[name] for name in names if isinstance(fields[name], int | float)}
