"""What leaves a site in a training or an evaluation, and what protects it."""

from collections.abc import Iterator

from appliance.common.ids import NodeName
from appliance.common.small_counts import MIN_ROWS, MIN_SHARED_SAMPLES
from appliance.protocol.model_metadata import MAX_CALIBRATION_BINS
from appliance.protocol.study import Study
from appliance.sdk.review.privacy_unit import describe_reach, name_unit
from appliance.sdk.review.sums import describe_sums
from appliance.sdk.views.review import Topic
from appliance.sdk.views.studies import StudyDetails
from appliance.task_types.registry import task_type

_STATISTICS = "Evaluation statistics: counts and sums that show how well the model predicts"


def sends_update(study: Study, site: NodeName) -> bool:
    """Return whether a site trains the model, if it takes part."""
    return not study.is_evaluation_only and site not in study.validation_sites


def shared_data(details: StudyDetails, site: NodeName) -> list[Topic]:
    """Return what leaves a site that takes part. A topic may have no texts."""
    study = details.study
    return [
        Topic("each round", list(_sent_each_round(study, site))),
        Topic("totals", list(describe_sums(study, site))),
        Topic("once", list(_sent_once(details, site))),
        Topic("by site name", list(_sent_by_name(study, site))),
        Topic("seen by", list(_describe_audience(study))),
        Topic("protection", list(_describe_protection(details, site))),
    ]


def _sent_each_round(study: Study, site: NodeName) -> Iterator[str]:
    if study.is_evaluation_only:
        return

    if study.is_private_script:
        yield "This site's update: the trained weights and its number of units, both with noise, and its spent epsilon."
        yield "No metrics: what the script's evaluate returns stays at this site."
        return

    if not sends_update(study, site):
        yield "This site only tests the model. It sends no weights, and no statistics of its columns."
    elif study.has_private_trees:
        yield (
            "This site's update: for ranges of one column's values at a time, how many rows there are, or how wrong "
            "the model is for them (the gradients). The noise of differential privacy is added."
        )
    elif study.kind.sums_histograms:
        yield (
            "This site's update: histograms that say, for ranges of each column's values, how many rows there are "
            "and how wrong the model is for them (the gradients). Random noise is added."
        )
    elif study.trains_weights:
        yield "This site's update: the trained weights, which are the numbers that the model learns from its rows."
    yield _describe_statistics(study, site)
    yield from _describe_scores(study)


def _describe_statistics(study: Study, site: NodeName) -> str:
    if site not in study.validation_sites:
        return f"{_STATISTICS} this site's validation rows, which are set aside for testing."
    if task_type(study.task).source in ("table", "images"):
        return f"{_STATISTICS} all of this site's rows in the study, or its held_out data if it has any."
    return f"{_STATISTICS} the rows that the task offers for validation, which may be all of this site's rows."


def _describe_scores(study: Study) -> Iterator[str]:
    if not study.task.is_built_in and study.privacy.epsilon is None:
        yield (
            "If the code reports a classifier's scores: how many validation rows of each class have each score. "
            "Members see this histogram, pooled over the sites, in which one row can have a bin of its own."
        )


def _sent_once(details: StudyDetails, site: NodeName) -> Iterator[str]:
    study = details.study
    if study.rounds.uses_unseen_rows:
        yield (
            f"{_STATISTICS} all rows that are known not to have trained it. These include rows outside the "
            "validation split or the validation file."
        )
    elif study.is_evaluation_only:
        yield _describe_statistics(study, site)
    if study.is_evaluation_only:
        yield from _describe_scores(study)

    if study.task.threshold is not None:
        yield (
            f"The counts of right and wrong predictions use a decision threshold of {study.task.threshold:g}. Two "
            "studies of one model with different thresholds reveal the outcomes of the rows between them, as counts."
        )

    if site not in study.validation_sites:
        yield from column_statistics(details)
    if study.computes_last_layer and sends_update(study, site):
        yield (
            "Sums of the features that the pretrained network finds in the images (last_layer). Their totals give "
            "each class's number of images and mean features, and the features' covariance, or part of it if the "
            f"sites have few images. A class with fewer than {MIN_ROWS} training images or persons here is left out."
        )
        yield (
            "Before those, this site's rounded number of persons, and how many have each feature. After them, the "
            "validation loss at several confidence levels of the model."
        )


def column_statistics(details: StudyDetails) -> Iterator[str]:
    study = details.study
    if study.is_private_script:
        return

    is_table = task_type(study.task).has_feature_columns
    if not is_table:
        columns = f"each of {details.columns} columns" if details.columns else "each column"
    elif study.task.options.get("classes"):
        columns = "each numeric column, and of its logarithm"
    else:
        columns = "each numeric column and the outcome, and of their logarithms"
    text = f"count, sum and sum of squares of {columns}. They give the column's average and spread."
    if study.privacy.epsilon is not None:
        text = f"distribution of {columns}, as noisy counts or sums. It gives the column's average and spread."

    # The initial model says whether there is a statistics round, and a proposal has none yet.
    is_unknown = bool(details.view.proposal) and (is_table or not study.task.is_built_in)
    if details.columns:
        yield f"The {text}"
    elif is_unknown and not study.is_evaluation_only:
        yield f"If the model needs them to scale its inputs, the {text}"


def _sent_by_name(study: Study, site: NodeName) -> Iterator[str]:
    yield "Whether this site takes part, and if not, a reason from a fixed list."
    if study.rounds.uses_unseen_rows:
        yield "Whether this site can tell which rows have not trained the model, and whether it has too few of them."
        if study.shares_total_rows:
            yield "How many rows this site evaluates, and how many it has in all."
    if study.privacy.shares_site_gains and sends_update(study, site):
        yield from _describe_gains(study)
    if not study.privacy.shares_site_metrics:
        return

    if study.is_private_script:
        yield "This site's noisy number of units, and how much its update changes the model (the update norm)."
        return

    count = "exact number" if study.privacy.epsilon is None else "number"
    rows = "validation rows" if site in study.validation_sites else "rows"
    yield f"This site's {count} of {rows}, and the model's metrics at this site, such as its accuracy."
    if sends_update(study, site) and study.trains_weights:
        yield "How much this site's update changes the model, as one number (the update norm)."

    if study.privacy.shares_site_calibration:
        yield (
            "How well the predicted risks match the outcomes here (site_calibration): the rows, the events and the "
            f"average risk in up to {MAX_CALIBRATION_BINS} groups. Each group has at least {MIN_SHARED_SAMPLES} rows "
            "with the event, and as many without."
        )
        yield "Sums of the predicted risks, and the uncertainty (standard error) of the metric AUROC."
    if study.privacy.epsilon is not None:
        yield "The built-in trainer adds noise to these numbers. A custom program must add its own."


def _describe_gains(study: Study) -> Iterator[str]:
    metrics = ["the accuracy", "the AUROC", "the loss"]
    if study.rounds.watch not in ("accuracy", "auroc", "loss"):
        metrics.append(study.rounds.watch)
    yield (
        "Whether this site gains (site_gains). After the study, it trains the script again by itself, which takes "
        f"about as long. It shares {', '.join(metrics[:-1])} and {metrics[-1]} of that model, of the global model, "
        "and of its personalized model if the script has one. Its own models stay here."
    )
    yield (
        "With these, its number of validation samples and of events among them, and whether a person has several. It "
        f"shares no figures of fewer than {study.privacy.validation_minimum} samples, and no AUROC or events if a "
        f"class has fewer than {MIN_SHARED_SAMPLES}."
    )


def _describe_audience(study: Study) -> Iterator[str]:
    yield "All members of the cluster store every model and its metrics, and see what is sent by site name."
    if study.privacy.sites:
        text = "That includes members that are not among the study's sites (privacy.sites)."
        if study.privacy.exchange == "sealed":
            text += " Any of them can become the leader, and then reads what each site sends."
        yield text


def _describe_protection(details: StudyDetails, site: NodeName) -> Iterator[str]:
    study = details.study
    privacy = study.privacy
    sent = "evaluation statistics" if study.is_evaluation_only else "update"
    if privacy.exchange == "sum":
        text = f'Secure aggregation (exchange "sum") hides each site\'s {sent} within one sum over the sites'
        yield f"{text}, unless a sum has only one or two (trusted_sites)." if privacy.trusted_sites else f"{text}."
    else:
        yield (
            'There is no secure aggregation (exchange "sealed"). The leader, which is the member that coordinates a '
            f"round, reads each site's {sent}, but is not told the sender."
        )

    if privacy.epsilon is None:
        yield "There is no differential privacy (epsilon), so nothing limits what can be learned about one row."
    else:
        yield (
            f"Differential privacy adds noise that limits what can be learned about one {name_unit(details, site)}. "
            f"{describe_reach(details, site)} The budget is epsilon {privacy.epsilon:g} at delta {privacy.delta:g}; a "
            "smaller epsilon protects more. A person whose records are at several sites spends it at each."
        )
