"""Warnings for the operator who checks or refuses a study, or removes a member."""

import click

from appliance.common.absence_reasons import format_names
from appliance.common.errors import OperatorError
from appliance.common.ids import NodeName
from appliance.common.wrapping import format_warning
from appliance.protocol.settings import MIN_UPDATES
from appliance.protocol.study import Study
from appliance.sdk.client import NodeApi
from appliance.sdk.views.studies import StudyDetails, StudyView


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


def warn_of_second_sum(
    api: NodeApi, site: NodeName, only_study: str | None = None, *, allows_repeat: bool = False
) -> None:
    """Print a warning to stderr if a study can't do without ``site``, or may repeat a sum after the site has left.

    ``only_study`` is the study that the site refuses; None if the site leaves the cluster.
    """
    try:
        studies = api.studies(name=only_study)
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
    if summed and only_study and not allows_repeat:
        text = (
            f"if {only_study} must repeat a round, as after a rollback, it waits rather than reveal the last update of "
            f"{site}. Its sites can then stop it at its best model, or {site} can refuse it again with --allow-repeat."
        )
        click.echo(format_warning(text), err=True)
    elif summed:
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
