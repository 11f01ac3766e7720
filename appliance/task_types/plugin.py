"""Training tasks that users write."""

from appliance.common.errors import OperatorError
from appliance.protocol.settings import STATISTICS_TASK
from appliance.protocol.study import Study
from appliance.task_types.base import TaskType
from appliance.task_types.study_keys import KeyRule, KeyRules

_NEEDS_BUILT_IN_LOOP = KeyRule(
    text="depends on the task's code: the built-in training loop adds the penalty, but a custom fit must add it itself",
    is_settled_by_dry_run=True,
)


class Plugin(TaskType):
    """A task that is installed, pinned or bundled. Only its code knows its options."""

    noun = "a plug-in"
    imports_code = True

    def validate(self, study: Study) -> None:
        if study.task.name == STATISTICS_TASK and study.task.code is None:
            raise OperatorError('task.kind: is missing; statistics needs kind = "analysis"')

    def key_rules(self) -> KeyRules:
        rules = super().key_rules()
        rules["training.proximal"] += (_NEEDS_BUILT_IN_LOOP,)
        return rules
