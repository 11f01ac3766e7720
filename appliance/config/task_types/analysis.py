"""Analyses, which compute statistics from sums instead of training a model."""

from appliance.config.task_types.base import TaskType


class Analysis(TaskType):
    """An analysis that a user has written, and the base class of the built-in one."""

    noun = "an analysis"
    local_model = None
    imports_code = True
