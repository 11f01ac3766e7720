"""What operators see of differential privacy: a model's guarantee, and the margins of its metrics."""

from appliance.federation.studies.provenance import qualified_guarantee
from appliance.federation.studies.state import Origin, StudyState
from appliance.protocol.guarantee import Guarantee, format_epsilon, with_note
from appliance.protocol.metric_noise import Margins
from appliance.protocol.model_metadata import GlobalModel, Metrics
from appliance.protocol.privacy_unit import describe_units


def guarantee_view(state: StudyState, origin: Origin, entry: GlobalModel | None) -> Guarantee | None:
    """Return the guarantee up to an entry; None if the study has no privacy budget and the model no epsilon."""
    guarantee = qualified_guarantee(state, origin, entry)
    if state.study.privacy.epsilon or guarantee.epsilon:
        return guarantee
    return None


def spent_epsilon(state: StudyState) -> float | None:
    """Return the epsilon that a study has spent of its own budget; None if the study has no budget."""
    if state.study.privacy.epsilon is None:
        return None
    last_entry = state.lineage.last_entry
    return 0.0 if last_entry is None else last_entry.epsilon


def describe_privacy(state: StudyState, guarantee: Guarantee, note: str) -> str:
    """Describe the guarantee of a study's models, and the study's own budget if the two can differ."""
    study = state.study
    spent = spent_epsilon(state)
    if spent is None:
        return f"the model has {guarantee}, but these metrics are exact"

    budget = f"{format_epsilon(spent)} of {study.privacy.epsilon:g}"
    if guarantee.epsilon is None and state.has_program_epsilon:
        return f"{guarantee} (this study's budget: {study.privacy.epsilon:g})"  # a larger report is recorded as that
    if guarantee.epsilon is None:
        own_budget = with_note(f"{budget} spent", note)
        return f"{guarantee} (this study's budget: {own_budget})"
    if study.initial is None:
        units = describe_units(guarantee.units or {})
        return with_note(f"epsilon {budget} {units}".rstrip(), note)
    verb = "reported" if state.has_program_epsilon else "spent"
    return f"{guarantee}, including earlier studies (this study's budget: {budget} {verb})"


def pooled_metrics(state: StudyState | None, model: GlobalModel, metrics: Metrics) -> tuple[Metrics, Margins]:
    """Return a model's pooled metrics for display, and the margins of any DP noise in them."""
    if state is None:
        return metrics, {}
    return state.with_margins(metrics, state.lineage.evaluating_sites(model))


def local_metrics(state: StudyState, metrics: Metrics) -> tuple[Metrics, Margins]:
    """Return this site's metrics for display, and the margins of any DP noise in them."""
    # Metrics with DP noise have only an accuracy and a loss, so any further value shows that they are exact.
    has_majority_baseline = metrics.usual is not None
    has_custom_metrics = bool(metrics.own)
    if has_majority_baseline or has_custom_metrics or state.study.is_private_script:
        return metrics, {}
    return state.with_margins(metrics)
