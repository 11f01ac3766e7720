"""Analyses, which compute statistics from sums instead of training a model."""

from appliance.task_types.base import TaskType


class Analysis(TaskType):
    """An analysis that a user has written. It is also the base class of the built-in analysis."""

    noun = "an analysis"
    local_model = None
    imports_code = True
