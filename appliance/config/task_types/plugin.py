"""Training tasks that users write."""

from appliance.common.errors import OperatorError
from appliance.config.task_types.base import TaskType
from appliance.protocol.settings import STATISTICS_TASK
from appliance.protocol.study import Study


class Plugin(TaskType):
    """A task that is installed, pinned or bundled. Only its code knows its options."""

    noun = "a plug-in"

    def validate(self, study: Study) -> None:
        if study.task.name == STATISTICS_TASK and study.task.code is None:
            raise OperatorError('task.kind: is missing; statistics needs kind = "analysis"')
