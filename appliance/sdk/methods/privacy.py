"""Describes what the sites of a study share, and what protects it."""

from collections.abc import Iterator

from appliance.protocol.guarantee import format_epsilon, with_note
from appliance.protocol.privacy_unit import describe_units
from appliance.protocol.settings import MIN_UPDATES
from appliance.protocol.study import Study
from appliance.sdk.views.methods import Fact
from appliance.sdk.views.studies import StudyDetails

_EXCHANGE_TEXTS = {
    "sealed": "sealed: the leader reads each site's update, but is not told its sender",
    "sum": "secure aggregation: each site's update is hidden within one sum",
}


def _describe_exchange(details: StudyDetails) -> str:
    study = details.study
    if study.privacy.exchange == "sum" and has_too_few_to_hide(details):
        return f"secure aggregation, which hides nothing among fewer than {MIN_UPDATES} sites"
    return _EXCHANGE_TEXTS[study.privacy.exchange]


def has_too_few_to_hide(details: StudyDetails) -> bool:
    """Return whether a study is known to have so few sites that each sum shows a site's part."""
    study = details.study
    sites = study.training_sites(study.privacy.sites or details.view.initial_sites)
    return 0 < len(sites) < MIN_UPDATES


def privacy_facts(details: StudyDetails) -> Iterator[Fact]:
    """Yield the study's exchange, its shared data and its guarantee."""
    study = details.study
    yield "Exchange", _describe_exchange(details)
    if study.privacy.trusted_sites:
        yield "Trusted sites", "a round may have one or two sites, so another site can learn a site's update"

    yield "Sent by each site", _describe_sent(details)
    yield "Shared by site name", _describe_named(study)
    if minimum := details.study.privacy.min_validation_samples:
        yield "Validation minimum", f"a site shares metrics of {minimum} or more samples"

    yield from _guarantee_facts(details)


def _describe_sent(details: StudyDetails) -> str:
    study = details.study
    if study.is_evaluation_only:
        return "evaluation statistics, once"

    if study.is_private_script:
        return "weights from DP-SGD and a noisy row count in each round, but no metrics"
    if study.computes_last_layer:
        text = (
            "for the last layer, counts of persons, each class's number of images and sums of features, the features' "
            "covariance or a projection of it, and the validation loss at each temperature; evaluation statistics"
        )
        return f"{text}; then trained weights, in each round" if study.trains_weights else text

    update = "noisy histograms of gradients and row counts" if study.kind.sums_histograms else "trained weights"
    text = f"{update}, and evaluation statistics, in each round"
    if details.columns and study.privacy.epsilon is not None and not details.view.has_program_epsilon:
        text += "; noisy statistics of columns, once"
    elif details.columns:
        text += "; the sums, sums of squares and counts of columns, once"
    return text


def _describe_named(study: Study) -> str:
    gains = "the metrics of training alone, and of the global and any personalized model"
    if not study.privacy.shares_site_metrics:
        return f"participation, {gains}" if study.privacy.shares_site_gains else "participation, but no metrics"

    if study.is_private_script:
        return "participation, noisy row counts, update norms"

    values = ["participation", "row counts", "validation metrics"]
    if not study.is_evaluation_only and study.trains_weights:
        values.append("update norms")
    if study.privacy.shares_site_calibration:
        values.append("calibration")
    if study.privacy.shares_site_gains:
        values.append(gains)
    return ", ".join(values)


def _guarantee_facts(details: StudyDetails) -> Iterator[Fact]:
    privacy = details.study.privacy
    view = details.view
    if privacy.epsilon is None:
        yield "Differential privacy", "not used in this study"
    else:
        text = f"a budget of epsilon {privacy.epsilon:g} at delta {privacy.delta:g}"
        if units := describe_units({site: (unit,) for site, unit in details.privacy_units.items()}):
            text += f", {units}"
        if view.has_program_epsilon:
            text += "; the study's code must add the noise, and no ledger counts its epsilon"
        elif view.epsilon is not None:
            text += with_note(f"; this study has spent {format_epsilon(view.epsilon)}", view.epsilon_note)
        yield "Differential privacy", text

    if view.guarantee is not None:
        yield "Guarantee of the model", str(view.guarantee)
    elif privacy.epsilon is None:
        yield "Guarantee of the model", "none: the model, or a comparison of rounds, can reveal information about rows"
