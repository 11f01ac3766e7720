"""The result that stands for a study in a list of studies, if its pooled metrics mix internal and external rows."""

from appliance.sdk.client import NodeApi
from appliance.sdk.views.studies import StudyView
from appliance.sdk.views.summary import Performance


def fetch_compared_result(api: NodeApi, view: StudyView) -> Performance | None:
    """Return a training's internal result, or an evaluation's external one; None if the pooled metrics mix no roles.

    A choice between trainings by their external rows would spend the external validation. If the roles can't be told
    apart, the result is that of all sites. Raises OperatorError.
    """
    if view.best is None or not (view.may_mix_external_rows or view.is_archived):
        return None
    groups = api.summary(view.name).groups
    if not groups or groups[-1].role != "mixed":
        return None

    role = "external" if view.only_judges else "internal"
    return next((group for group in groups if group.role == role), groups[-1])
