"""Selects the models that represent a study's past: the most recent ones, and one per hour and per day."""

from collections.abc import Sequence

from appliance.common.ids import Digest
from appliance.protocol.model_metadata import GlobalModel
from appliance.protocol.settings import Models

_HOUR_S = 3600
_DAY_S = 86_400


def select_models(models: Sequence[GlobalModel], policy: Models) -> list[GlobalModel]:
    """Return the models that a policy retains, some more than once. A larger policy selects a superset.

    Only hours and days in which a model was committed count. A leader with a wrong clock can therefore add a model to
    the selection, but can't cause the others to be deleted.
    """
    newest: dict[Digest, GlobalModel] = {}
    hours: dict[float, GlobalModel] = {}
    days: dict[float, GlobalModel] = {}
    previous_hour = None

    for model in reversed(models):
        if len(newest) < policy.keep:
            newest.setdefault(model.digest, model)

        hour = model.committed_at // _HOUR_S
        if hour == previous_hour:
            continue
        previous_hour = hour

        if len(hours) < policy.hourly:
            hours.setdefault(hour, model)
        if len(days) < policy.daily:
            day = model.committed_at // _DAY_S
            days.setdefault(day, model)

    return [*newest.values(), *hours.values(), *days.values()]
