"""What differential privacy and secure aggregation do not prevent in a training or an evaluation."""

from collections.abc import Iterator

from appliance.common.ids import NodeName
from appliance.common.small_counts import MIN_SHARED_SAMPLES, MIN_VALIDATION_SAMPLES
from appliance.protocol.expectations import RANGE_RISK, has_range
from appliance.protocol.guarantee import AS_REPORTED, IF_SCRIPT_COMPLIES
from appliance.protocol.settings import MIN_UPDATES, Aggregation
from appliance.protocol.study import Study
from appliance.sdk.review.shared_data import sends_update

_NO_NORM_LIMITS = "The study has no norm limits"


def privacy_risks(study: Study, site: NodeName) -> Iterator[str]:
    """Yield what others may learn about a site's rows."""
    privacy = study.privacy
    yield from _epsilon_risks(study)
    if sends_update(study, site):
        yield from _update_risks(study)
        if study.kind.sums_histograms and not study.has_private_trees:
            yield from _tree_risks(study)
        if study.computes_last_layer:
            yield from _lda_risks()

    if not privacy.shares_site_metrics and not study.is_private_script:
        text = "If this site misses a round, the others can estimate how many {} it has, also of each class."
        if site in study.validation_sites:
            yield text.format("validation rows")
        elif privacy.exchange == "sum" and not study.is_evaluation_only:
            yield text.format("rows")

    if privacy.epsilon is None:
        if not study.is_evaluation_only:
            yield (
                "If this site's data changes during the study, all members are told. Comparing the rounds before and "
                "after can reveal the changed rows."
            )
        yield "If no other site evaluates the model, the overall metrics are this site's own."
        if study.task.is_built_in and has_range(study.task.options.get("expect")):
            yield RANGE_RISK
    if study.rounds.uses_unseen_rows:
        yield "Comparing two evaluations of one model can reveal the rows that only one of them uses."


def _epsilon_risks(study: Study) -> Iterator[str]:
    """Yield what a study's epsilon rests on."""
    privacy = study.privacy
    if study.is_private_script:
        yield (
            "The script trains with the DP-SGD of the built-in tasks, and this site's ledger is charged before each "
            f"round. The epsilon holds only {IF_SCRIPT_COMPLIES}. Have its code read."
        )
    elif privacy.epsilon is not None and not study.task.is_built_in:
        yield f"The epsilon is {AS_REPORTED}: nobody can verify that the noise is added."
    if privacy.epsilon is not None and study.initial is not None:
        yield (
            "The epsilon covers only this study, which uses an earlier model. If that model was trained with "
            "differential privacy, the epsilons add up. Otherwise it can still reveal its rows."
        )


def validation_minimum_risks(study: Study) -> Iterator[str]:
    """Yield what ``privacy.min_validation_samples`` reveals; nothing if the study lacks that key."""
    privacy = study.privacy
    if not privacy.lowers_validation_minimum:
        return

    yield (
        "The study lowers the number of validation samples that a site needs to share its metrics from "
        f"{MIN_VALIDATION_SAMPLES} to {privacy.validation_minimum} (privacy.min_validation_samples)."
    )
    if privacy.validation_minimum == 1:
        yield "A metric can then be the exact result of one person."
    else:
        yield (
            "A mean of so few samples can reveal one person's result, such as a missed tumor. Whoever knows the "
            "other samples can compute that result exactly."
        )

    if privacy.shares_site_metrics:
        yield "All members see these metrics under this site's name, for every model."
    elif privacy.exchange == "sum":
        yield "A member can work out these metrics by comparing two sums, of which only one includes this site."
    else:
        yield "The leader reads these metrics, and may recognize this site by its number of samples."
    yield (
        "If the task has classes, a total for a rare class can be one person's result. A site's own metrics of a "
        f"class still need {MIN_SHARED_SAMPLES} samples to appear under its name, except for those that the code "
        "computes itself, whose classes the node can't count."
    )
    yield 'An operator must approve this study, even at a site with accept = "all".'


def _update_risks(study: Study) -> Iterator[str]:
    privacy = study.privacy
    if privacy.epsilon is None:
        yield "An update, and the model itself, can reveal whether a person's row was used, and values from that row."

    # Two members are assumed even in a larger cluster, because that cluster may lose members.
    if study.updates_needed(members=2) < MIN_UPDATES:
        yield "A round may have only two sites (trusted_sites). The other site can compute this site's update then."
    if privacy.exchange != "sum":
        return

    text = "A dishonest member can work out this site's update by comparing sums with and without this site."
    if privacy.epsilon is None:
        yield f"{text} Only differential privacy protects against that, and this study has none."
    else:
        yield f"{text} Only the noise of differential privacy protects the rows then."
    yield "No sum is repeated without only this site, as after a withdrawal, unless this site agrees."


def _tree_risks(study: Study) -> Iterator[str]:
    yield (
        "The noise in the histograms is only as large as one row's contribution, and each member knows its own part "
        "of it. It is not differential privacy."
    )
    yield "A member that knows the predictors of all rows can compute their outcomes."
    yield (
        "Counts that are sent in many rounds can be averaged to remove their noise. A member can then confirm that a "
        "category value which it has guessed occurs in the data."
    )
    yield "Comparing with a round or another study that lacks this site reveals this site's approximate histograms."
    yield "A dishonest site can steer the trees so that they single out a person."
    if not study.task.options.get("classes"):
        yield "The noise does not hide an extreme value of the outcome."
    if study.privacy.trusted_sites:
        yield "The leader, or the only other site of a round, can read this site's histograms (trusted_sites)."


def _lda_risks() -> Iterator[str]:
    yield (
        "From the features' covariance, a member that has an image can test whether it was used, far better than from "
        "a round of training. The fewer images the other sites have, the better that works."
    )
    yield "If only this site has a class, the class's number of images and mean features are this site's own."
    yield "Two such studies with different sites or images reveal the sums of the images in which they differ."


def result_risks(study: Study) -> Iterator[str]:
    """Yield how another site can harm the model."""
    if study.is_evaluation_only:
        return

    if study.kind.sums_histograms:
        yield "A faulty site can distort the histograms' ranges and new trees, but can't change finished trees."
    if study.computes_last_layer:
        yield "The sums for the last layer have no norm limits, so one faulty site can ruin that layer."
    yield from _rollback_risks(study)
    if study.privacy.exchange != "sum":
        if not study.aggregation.spec.is_robust:
            yield f"{_NO_NORM_LIMITS} and no robust strategy, so one faulty site can ruin the model."
        return

    if not study.privacy.shares_site_metrics:
        yield f"{_NO_NORM_LIMITS}. One faulty site can ruin the model or falsify its metrics."
    elif study.kind.sums_histograms:
        yield f"{_NO_NORM_LIMITS}, because it trains trees."
    elif not study.has_norm_limit:
        yield f"{_NO_NORM_LIMITS} (aggregation.norm_limit), so one faulty site can ruin the model."
    elif study.trains_weights:
        yield "The size of each update is limited, but within that limit a dishonest site can bias the model."
        yield "The limit can't tell a fault from different data, so the model may not learn what only one site has."

    text = "A site that overstates its number of rows gains influence on the model"
    cap = study.aggregation.most_samples
    if cap < Aggregation().most_samples:
        yield f"{text}, up to that of {cap} rows."
    else:
        yield f"{text}. The study sets no limit (aggregation.most_samples)."


def _rollback_risks(study: Study) -> Iterator[str]:
    if study.is_private_script:
        yield "The sites share no metrics, so no model is selected as the best, or rolled back automatically."
    elif study.aggregation.most_drop == 1:
        yield "A worse model is not rolled back automatically (aggregation.most_drop)."
    elif study.privacy.shares_site_metrics and not study.has_norm_limit:
        yield "A worse model is not rolled back automatically if one site reports that it is better there."
    elif study.privacy.epsilon is None:
        yield "A site that falsely reports changed data can keep a worse model from being rolled back automatically."
