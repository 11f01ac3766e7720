"""The result that stands for a study in a list of studies, if its pooled metrics mix internal and external rows."""

from appliance.sdk.client import NodeApi
from appliance.sdk.views.studies import StudyView
from appliance.sdk.views.summary import Performance, ResultSummary


def fetch_compared_result(api: NodeApi, view: StudyView) -> Performance | None:
    """Return ``select_compared_group``; None if the pooled metrics mix no roles. Raises OperatorError."""
    if view.best is None or not (view.may_mix_external_rows or view.is_archived):
        return None
    summary = api.summary(view.name)
    if not summary.groups or summary.groups[-1].role != "mixed":
        return None
    return select_compared_group(view, summary)


def select_compared_group(view: StudyView, summary: ResultSummary) -> Performance | None:
    """Return a training's internal result, or an evaluation's external one; None without an evaluated model.

    A choice between trainings by their external rows would spend the external validation. If the roles can't be told
    apart, the result is that of all sites.
    """
    if not summary.groups:
        return None

    roles = ("external", "unknown") if view.only_judges else ("internal",)
    return next((group for group in summary.groups if group.role in roles), summary.groups[-1])
