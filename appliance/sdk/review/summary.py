"""The first screen of a review, which is enough to decide on an ordinary study."""

from datetime import UTC, datetime

from appliance.common.absence_reasons import format_names
from appliance.common.ids import NodeName
from appliance.common.invisible_characters import escape_invisible
from appliance.protocol.guarantee import IF_SCRIPT_COMPLIES, format_epsilon, with_note
from appliance.protocol.study import STUDY_REF_PREFIX, Study
from appliance.sdk.methods.privacy import has_too_few_to_hide
from appliance.sdk.review.exposure import describe_revealed
from appliance.sdk.review.findings import LocalFindings
from appliance.sdk.review.inputs import Inputs, find_inputs
from appliance.sdk.review.privacy_unit import describe_reach, name_unit
from appliance.sdk.review.shared_data import column_statistics, sends_update
from appliance.sdk.review.sites import describe_sites, find_decision, may_have_contributed
from appliance.sdk.review.sums import contributes_sums
from appliance.sdk.review.unusual import unusual_settings, weak_differential_privacy
from appliance.sdk.views.review import UNUSUAL_HEADING, Topic
from appliance.sdk.views.studies import StudyDetails
from appliance.task_types.registry import task_type

_MAX_CHARS = {
    "purpose": 120,
    "predicts": 180,
    "computes": 180,
    "rows": 180,
    "columns": 360,
    "values": 120,
    "sites": 120,
}
"""The room for each topic that could push others off the screen. A terminal's line holds about 60 characters."""
_CONTINUED = " ... (more below)"


def summarize(details: StudyDetails, site: NodeName, local: LocalFindings) -> list[Topic]:
    """Return the summary at full length. What is unusual precedes all text of the study's author."""
    study = details.study
    inputs = find_inputs(details, site, local)

    unusual = [*unusual_settings(study, inputs), *local.unusual]
    if details.exposure is not None:
        unusual.insert(0, f"This site is asked, because {details.exposure.reason}.")

    return [
        Topic("asked by", [_describe_author(details)]),
        Topic(UNUSUAL_HEADING, unusual),
        Topic("purpose", [_quote_description(study)]),
        _goal(study, inputs),
        Topic("rows", [f"dataset {study.task.data}: {inputs.rows}"]),
        Topic("columns", [inputs.columns]),
        Topic("values", [inputs.values]),
        Topic("sites", [_describe_roles(details)]),
        Topic("you send", [_describe_sent(details, site)]),
        Topic("seen by", [_describe_audience(study)]),
        Topic("main risk", [_describe_exposure(details), _describe_main_risk(details, site)]),
        Topic("your data", [local.fit]),
    ]


def shorten(topic: Topic) -> Topic:
    """Return a topic of the summary with no more text than it has room for."""
    limit = _MAX_CHARS.get(topic.heading)
    text = escape_invisible(" ".join(topic.texts))
    if limit is None or len(text) <= limit:
        return topic

    start = text[: limit - len(_CONTINUED)]
    whole_words, _, _ = start.rpartition(" ")
    return Topic(topic.heading, [f"{whole_words or start}{_CONTINUED}"])


def _describe_author(details: StudyDetails) -> str:
    at = f"{datetime.fromtimestamp(details.at, UTC):%Y-%m-%d %H:%M} UTC"
    if not details.view.proposal:
        return f"{details.by}, {at}"

    text = f"{details.proposed_by} at this site, {at}"
    if details.view.proposal in ("pending", "refused"):
        text += ". No other site has seen it. An approval starts it, and sends it to all members."
    return text


def _quote_description(study: Study) -> str:
    # One paragraph, so that the author's lines can't pass for statements of the review.
    text = study.description.replace("\n", " ")
    return f'"{text}"' if text else ""


def _goal(study: Study, inputs: Inputs) -> Topic:
    if not study.kind.has_model:
        return Topic("computes", [inputs.goal])

    text = inputs.goal
    if study.task.threshold is not None:
        text += f", at the threshold {study.task.threshold:g}"
    if study.rounds.last:
        text += f", up to round {study.rounds.last}"
    if study.is_evaluation_only:
        text += "; it only evaluates the model"
    elif study.initial:
        text += "; it starts from the model"
    if study.initial:
        text += f" {study.initial.removeprefix(STUDY_REF_PREFIX)}"
    return Topic("predicts", [text])


def _describe_roles(details: StudyDetails) -> str:
    text = describe_sites(details)
    if validating := details.study.validation_sites:
        text += f"; only validation at {format_names(validating)}"
    return text


def _takes_part(details: StudyDetails, site: NodeName) -> bool:
    return details.study.includes(site) and details.view.includes(site)


def _describe_sent(details: StudyDetails, site: NodeName) -> str:
    study = details.study
    if not _takes_part(details, site):
        return "Nothing from the dataset: this site is not among the study's sites."

    text = f"{_describe_numbers(details, site)}, {_describe_exchange(details, site)}."
    if study.privacy.shares_site_metrics:
        named = ["noisy row count"] if study.is_private_script else ["row count", "metrics"]
        if study.privacy.shares_site_calibration:
            named.append("calibration")
        if sends_update(study, site) and study.trains_weights:
            named.append("update size")
        text += f" Under your name: {', '.join(named)}."
    if contributes_sums(study, site):
        text += " First, masked sums, whose exact totals all members get."
    if study.privacy.shares_site_gains and sends_update(study, site):
        text += (
            " Afterwards, this site trains the script by itself, and shares under your name the metrics of that "
            "model, the global one and any personalized one."
        )

    if study.task.is_built_in:
        text = f"No rows, but {text}"
    else:
        text = f"Whatever the code sends. If it is honest: {text}"

    if find_decision(details, site) == "refused":
        refusal = "Nothing, because this site has refused. The members keep anything that it sent before."
        return f"{refusal} With an approval: {text}"
    return text


def _describe_numbers(details: StudyDetails, site: NodeName) -> str:
    study = details.study
    if not study.kind.has_model:
        return "exact counts and sums"
    if not sends_update(study, site):
        return "the model's metrics"

    if study.is_private_script:
        return "noisy weights without metrics"
    if study.computes_last_layer:
        weights = ", trained weights" if study.trains_weights else ""
        return f"each class's mean image features, their covariance{weights} and metrics"

    update = "noisy histograms" if study.kind.sums_histograms else "trained weights"
    if any(column_statistics(details)):
        return f"{update}, column sums and metrics"
    return f"{update} and metrics"


def _describe_exchange(details: StudyDetails, site: NodeName) -> str:
    study = details.study
    if study.privacy.exchange != "sum":
        return "which the leader reads"
    if has_too_few_to_hide(details):
        return "in a sum with too few sites to hide them"
    if study.privacy.trusted_sites or not study.kind.has_model or not sends_update(study, site):
        return "added to those of other sites"

    training = study.training_sites(details.view.initial_sites)
    return f"in a sum over at least {study.updates_needed(len(training))} sites"


def _describe_audience(study: Study) -> str:
    if not study.kind.has_model:
        kept = "every total, even a count of 1"
    elif study.is_evaluation_only:
        kept = "the metrics"
    elif study.is_private_script:
        kept = "the models"
    else:
        kept = "the models and the metrics"
    return f"All members, including those that take no part or join later, get {kept}."


def _describe_exposure(details: StudyDetails) -> str:
    if details.exposure is None:
        return ""
    return f"If this site approves, {describe_revealed(details.exposure)}."


def _describe_main_risk(details: StudyDetails, site: NodeName) -> str:
    study = details.study
    epsilon = study.privacy.epsilon
    if not _takes_part(details, site):
        return _describe_outsider_risk(details, site)
    if not study.task.is_built_in:
        return _describe_code_risk(details, site)

    if epsilon is not None:
        unit = name_unit(details, site)
        text = f"Differential privacy (epsilon {epsilon:g}) limits what a member can learn about one {unit}."
        if study.initial is not None:
            text = f"Differential privacy (epsilon {epsilon:g}) covers only what this study adds."
        if any(weak_differential_privacy(study.privacy)):
            text = "Differential privacy this weak may let a member learn about single persons."
        if study.initial is not None:
            text += f" {_describe_model_guarantee(details, epsilon)}"
        return f"{text} {describe_reach(details, site)}"

    if study.computes_last_layer and sends_update(study, site):
        return (
            "A member that has an image can test whether it took part. At three sites, a test recognized about one "
            "image in three from these sums, and one in twenty from training. Both are lower bounds. Approve only if "
            "your agreements forbid such tests."
        )

    if not study.kind.has_model:
        learned = "a person's values from a small group, or by subtracting two studies"
    elif sends_update(study, site):
        learned = "whether a person is in the data, and their values or outcome"
    else:
        learned = "a person's outcome by comparing evaluations"
    return (
        f"Without differential privacy, a member that tries can learn {learned}. "
        "Approve only if your agreements forbid that."
    )


def _describe_outsider_risk(details: StudyDetails, site: NodeName) -> str:
    if may_have_contributed(details, site):
        return (
            "The study no longer includes this site. But the members keep the models and the metrics to which it "
            "has contributed, and these may reveal its rows."
        )
    return "" if details.exposure else "None to this site's data. The rest applies to the study's sites."


def _describe_code_risk(details: StudyDetails, site: NodeName) -> str:
    study = details.study
    epsilon = study.privacy.epsilon
    text = "The code can read all rows of its dataset, and send them."
    if task_type(study.task).is_started_by_site:
        text = "The code can read all of this site's datasets, and send their rows."
    if epsilon is None:
        return text
    if not study.is_private_script:
        return f"{text} Nobody can verify its epsilon of {epsilon:g}."

    text = (
        f"The script gets one {name_unit(details, site)} at a time, for which its epsilon of {epsilon:g} holds only "
        f"{IF_SCRIPT_COMPLIES}. That stops accidents, but deliberate code can send what it gets: read it."
    )
    if study.initial is not None:
        text += f" {_describe_model_guarantee(details, epsilon)}"
    return text


def _describe_model_guarantee(details: StudyDetails, budget: float) -> str:
    """Return what holds for the model of a private study, together with the studies that trained it before."""
    guarantee = details.view.guarantee
    risk = "It may reveal the rows that trained it before."
    if guarantee is None or guarantee.kind == "unknown":
        return f"The model's guarantee is unknown. {risk}"
    if guarantee.epsilon is None:
        return f"The model has {guarantee}. {risk}"

    spent = with_note(f"epsilon {format_epsilon(guarantee.epsilon)} so far", guarantee.reason)
    remaining = max(budget - (details.view.epsilon or 0.0), 0.0)
    return f"With earlier studies, the model has {spent}; this study may spend {format_epsilon(remaining)} more."
