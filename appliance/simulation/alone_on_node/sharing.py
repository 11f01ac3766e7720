"""Selects what a site shares of training alone, by the rules of its reports in a round."""

from msgspec import UNSET

from appliance.aggregation.script_metadata import ScriptMetadata
from appliance.aggregation.site_reports import build_report, without_class_metrics
from appliance.protocol.gain_reports import Figures, GainRecord
from appliance.protocol.model_metadata import Norms
from appliance.simulation.alone import LocalOnlyResult
from appliance.site.alone_orders import AloneOrder, AloneResult


def select_shared(
    order: AloneOrder,
    result: LocalOnlyResult,
    script: ScriptMetadata,
    *,
    has_repeated_persons: bool,
    has_small_class: bool,
) -> AloneResult:
    """Return the trainer's result for an order. See ``SharedPersons`` for the last argument."""
    study = order.study
    counts = result.shared
    shareable = build_report(1, counts, Norms(), has_small_class=has_small_class, watch=study.rounds.watch).metrics
    if shareable is None or result.metrics is None or counts.cases < study.privacy.validation_minimum:
        return AloneResult(record=GainRecord(ending=order.ending, state="few samples"))
    if shareable.averaged_labels is not UNSET:  # the other models' averages include the rare labels
        shareable = without_class_metrics(shareable)

    events = None
    if shareable.sensitivity is not UNSET:
        _, _, class_sizes = counts.answers
        events = int(class_sizes[1])

    watched = study.rounds.monitored_metric
    record = GainRecord(
        ending=order.ending,
        state="done",
        samples=counts.cases,
        events=events,
        has_repeated_persons=has_repeated_persons,
        has_local_layers=bool(script.local),
        alone=Figures.of_metrics(result.metrics, watched).limited_to(Figures.of_metrics(shareable, watched)),
    )
    return AloneResult(record=record, majority=shareable.usual, reported_samples=result.metrics.samples)
