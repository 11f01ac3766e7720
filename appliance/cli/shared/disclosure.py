"""What a study reveals about a site, for the operator who checks, approves or refuses it, or removes a member."""

import textwrap
from collections.abc import Iterable, Iterator

import click

from appliance.aggregation.site_reports import MIN_SHARED_SAMPLES
from appliance.common.absence_reasons import format_names
from appliance.common.errors import OperatorError
from appliance.common.ids import NodeName
from appliance.config.monotone_constraints import describe_constraints
from appliance.config.tabular_options import parse_options
from appliance.protocol.expectations import RANGE_RISK
from appliance.protocol.guarantee import AS_REPORTED
from appliance.protocol.model_metadata import MAX_CALIBRATION_BINS
from appliance.protocol.settings import MIN_UPDATES, Aggregation
from appliance.protocol.study import STUDY_REF_PREFIX, Study
from appliance.sdk.client import NodeApi
from appliance.sdk.views.studies import StudyDetails, StudyView

NOT_APPROVED = frozenset({"approval", "refused"})
"""The absence reasons of a site that has not approved a study."""
_TREE_RISKS = (
    "the histograms have the noise of one row, which is not differential privacy; a member knows its own share of it",
    "a member that knows the features of all rows can compute their labels",
    "the noise averages out in counts that rounds repeat, which can confirm a guessed category value",
    "a round or another study without this site reveals its approximate histograms",
    "a faulty site can bias the bins and new trees, or steer splits towards a person, but not change finished trees",
)


def format_warning(text: str) -> str:
    return textwrap.fill(f"Warning: {text}", width=79, subsequent_indent="  ", break_on_hyphens=False)


def trusted_sites_warning(study: Study, members: int) -> str:
    """Return a warning if the study sets ``privacy.trusted_sites``; otherwise an empty string."""
    if not study.privacy.trusted_sites:
        return ""
    if members > MIN_UPDATES:
        advice = f"With {members} members, training survives a failure without this key."
    else:
        advice = f"Without this key, every round needs {MIN_UPDATES} sites."
    return format_warning(
        "privacy.trusted_sites lets a round close with one or two sites, so another site or the leader can learn "
        f"this site's update. {advice}"
    )


def shared_data(details: StudyDetails, site: NodeName) -> Iterator[str]:
    """Yield what leaves a site that approves the study."""
    study = details.study
    statistics = "evaluation statistics from this site's validation set"
    if not study.includes(site):
        yield "nothing: this site is not in privacy.sites, and need not approve"
        return

    if study.privacy.sites:
        yield "all members store every model and its metrics, also those outside privacy.sites"
        if study.privacy.exchange == "sealed":
            yield "any of them can be the leader, which reads each update"

    if not study.trains_at(site):
        yield f"each round: {statistics}; no weights, and no column statistics"
        if study.privacy.shares_site_metrics:
            yield "by name, to all members: this site's validation metrics"
            yield from _shared_calibration(study)
        else:
            yield "if this site misses a round, the others can estimate its validation rows, also per class"
        return

    if study.rounds.uses_unseen_rows:
        yield from _shared_unseen_rows(study)
    elif study.is_evaluation_only:
        yield f"once: {statistics}"
    elif study.kind.sums_histograms:
        yield f"each round: noisy histograms of gradients and row counts, and {statistics}"
    else:
        yield f"each round: the trained weights, and {statistics}"
    yield from _shared_site_metrics(study)
    yield from _shared_column_statistics(study, details.columns)


def _shared_unseen_rows(study: Study) -> Iterator[str]:
    yield "once: evaluation statistics from all rows that are known not to have trained the model"
    yield "these include rows outside the validation split or the validation file"
    yield "by name, to all members: whether this site can tell those rows, and whether it has too few"
    if study.shares_total_rows:
        yield "by name, to all members: how many rows this site evaluates, and how many it has in all"


def _shared_site_metrics(study: Study) -> Iterator[str]:
    if study.privacy.shares_site_metrics:
        count = "exact row count" if study.privacy.epsilon is None else "row count"
        text = f"by name, to all members: this site's {count}, validation metrics"
        sends_weights = not study.is_evaluation_only and not study.kind.sums_histograms
        if sends_weights:
            text += " and update norm"
        yield text
        yield from _shared_calibration(study)
        if study.privacy.epsilon is not None:
            yield "the built-in trainer adds noise to these values; a custom program must add its own"
    elif study.privacy.exchange == "sum" and not study.is_evaluation_only:
        yield "if this site misses a round, the others can estimate its sample count, also per class"


def _shared_calibration(study: Study) -> Iterator[str]:
    if study.privacy.shares_site_calibration:
        yield "by name, for site_calibration: sums of the predicted risks, and the AUROC's standard error"
        yield (
            f"by name, for site_calibration: rows, events and mean risk in up to {MAX_CALIBRATION_BINS} bins, each "
            f"with {MIN_SHARED_SAMPLES} or more rows of both classes"
        )


def _shared_column_statistics(study: Study, columns: int) -> Iterator[str]:
    if not columns:
        return
    if study.kind.sums_histograms:
        yield "once: the sum, sum of squares and count of each numeric column and its logarithm"
        if not study.task.options.get("classes"):
            yield "once: the same for the target"
    else:
        yield f"once: the sum, sum of squares and count of each of {columns} columns"


def _tree_risks(study: Study) -> Iterator[str]:
    yield from _TREE_RISKS
    if not study.task.options.get("classes"):
        yield "the noise does not hide an extreme regression target"
    if study.privacy.trusted_sites:
        yield "with privacy.trusted_sites, the leader or the only other site can read this site's histograms"


def remaining_risks(study: Study) -> Iterator[str]:
    """Yield what the study's differential privacy and secure aggregation do not prevent."""
    if study.privacy.epsilon is not None and not study.task.is_built_in:
        yield f"its epsilon is {AS_REPORTED}: nobody can verify the noise"
    if study.privacy.epsilon is None and study.task.is_built_in and study.task.options.get("expect"):
        yield RANGE_RISK

    if study.kind.sums_histograms and not study.is_evaluation_only:
        yield from _tree_risks(study)

    if study.privacy.epsilon is None and not study.is_evaluation_only:
        yield "if this site's data changes, all members are told, and comparing rounds can reveal the changed rows"
        yield "a false report of changed data can prevent automatic rollbacks"
        yield "if no other site validates, the pooled metrics are this site's"

    if study.rounds.uses_unseen_rows:
        yield "comparing two evaluations of one model can reveal the rows that only one of them uses"

    if study.privacy.exchange != "sum" or study.is_evaluation_only:
        return
    if not study.privacy.shares_site_metrics:
        yield "one faulty site can ruin the model or falsify its metrics"
    elif not study.kind.sums_histograms:
        yield "a Byzantine site within the norm limit can bias the model"

    cap = study.aggregation.most_samples
    if cap < Aggregation().most_samples:
        yield f"a false row count weighs as claimed, up to {cap} rows"
    else:
        yield "a false row count weighs as claimed: aggregation.most_samples is not set"

    if study.privacy.epsilon is None:
        yield "against a member that compares sums, only epsilon protects this site's update, and this study has none"
    else:
        yield "against a member that compares sums, only epsilon protects this site's update"
    yield "after a site's refusal, a second sum on the same model can reveal its last update"


def monotone_constraints(study: Study) -> list[str]:
    """Return a sentence for each monotone constraint of the study's trees."""
    if not study.kind.sums_histograms:
        return []
    try:
        options = parse_options(study.task.options)
    except OperatorError:
        return []  # the review's check of the columns reports the error
    return describe_constraints(options.monotone, options.columns)


def repetition_warning(study: Study, studies: Iterable[Study]) -> str:
    """Return a warning if the study may train from another study's base model, with its seed and on its data."""
    names = [other.name for other in studies if other.name != study.name and _may_repeat(study, other)]
    if not names:
        return ""
    verb = "repeats" if study.initial is None else "may repeat"
    return (
        f"it {verb} the base model and seed of {format_names(names)}: if the sites differ, the difference of the "
        "results can reveal a site's update"
    )


def _may_repeat(study: Study, other: Study) -> bool:
    if study.is_evaluation_only or other.is_evaluation_only:
        return False
    if study.training.seed != other.training.seed:
        return False
    if (study.task.name, study.task.data) != (other.task.name, other.task.data):
        return False
    if study.initial is None:
        return other.initial is None and study.task.options == other.task.options

    # A file's name says nothing about its content, which may be any model of the other study.
    is_file = not study.initial.startswith(STUDY_REF_PREFIX)
    return is_file or study.initial in (other.initial, f"{STUDY_REF_PREFIX}{other.name}")


def warn_of_second_sum(api: NodeApi, site: NodeName, only_study: str | None = None) -> None:
    """Print a warning to stderr if a study can't do without ``site``, or may repeat a sum after the site has left.

    ``only_study`` is the study that the site refuses; None if the site leaves the cluster.
    """
    try:
        studies = api.studies()
    except OperatorError:
        return  # the command's own request reports the error
    unfinished = [details for details in studies if details.view.state != "finished"]
    if only_study is not None:
        unfinished = [details for details in unfinished if details.study.name == only_study]

    summed = [details for details in unfinished if _has_summed(details, site)]
    if not only_study:
        # The same-cohort rule requires a second sum on a model to have the same sites. A removal lifts that rule only
        # in a study from before protocol 3, which has no ``initial_sites``.
        summed = [details for details in summed if not details.view.initial_sites]
    if summed:
        names = [details.study.name for details in summed]
        noun = "study" if len(names) == 1 else "studies"
        text = (
            f"if {format_names(names)} must repeat a round, as after a rollback, a second sum on the same model "
            f"without {site} would reveal the last update of {site}. To rule that out, stop the "
            f"{noun}: p2pfl-node study stop NAME"
        )
        click.echo(format_warning(text), err=True)

    views = [details.view for details in unfinished]
    below_quorum = [view.name for view in views if view.kind.has_model and _is_needed(view, site)]
    if below_quorum:
        listed = format_names(below_quorum)
        text = f"without {site}, too few sites remain for {listed}; an approved quorum is never lowered."
        click.echo(format_warning(text), err=True)

    failing = [view.name for view in views if view.sums and view.includes(site)]
    if failing:
        text = f"without {site}, {format_names(failing)} will fail: an analysis never continues with other sites."
        click.echo(format_warning(text), err=True)


def _is_needed(view: StudyView, site: NodeName) -> bool:
    """Return whether a study has exactly the training sites that its quorum needs, and ``site`` is among them."""
    if not view.initial_sites:  # a study from before protocol 3
        return False
    refusing = view.absent_sites("refused")
    sites = view.training_sites(view.sites).difference(refusing)
    return site in sites and len(sites) == view.needs


def _has_summed(details: StudyDetails, site: NodeName) -> bool:
    """Return whether an unfinished study may have summed the site's update under the same-cohort rule."""
    study = details.study
    view = details.view
    if study.privacy.exchange != "sum" or study.privacy.trusted_sites:
        return False
    if study.is_evaluation_only or view.model is None:
        return False
    if site not in view.sites or not study.trains_at(site):
        return False
    return view.sites[site].absence != "approval"
