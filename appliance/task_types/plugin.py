"""Training tasks that users write."""

from appliance.common.errors import OperatorError
from appliance.protocol.settings import ADAM_KEYS, LOOP_KEYS, STATISTICS_TASK
from appliance.protocol.study import Study
from appliance.task_types.base import TaskType
from appliance.task_types.study_keys import KeyRule, KeyRules

_NEEDS_BUILT_IN_LOOP = KeyRule(
    text="depends on the task's code: the built-in training loop adds the penalty, but a custom fit must add it itself",
    is_settled_by_dry_run=True,
)
_MAY_BE_REPLACED = KeyRule(
    text="depends on the task's code: the built-in training loop applies it, but a custom fit must read it itself",
    is_settled_by_dry_run=True,
)
_NEEDS_BUILT_IN_ADAM = KeyRule(
    text="depends on the task's code: the built-in Adam applies it, but a custom optimizer or fit must read it itself",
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
        for key in LOOP_KEYS:
            rules[f"training.{key}"] += (_MAY_BE_REPLACED,)
        for key in ADAM_KEYS:
            rules[f"training.{key}"] += (_NEEDS_BUILT_IN_ADAM,)
        return rules
