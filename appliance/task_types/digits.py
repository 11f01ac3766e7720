"""The built-in tasks for handwritten digits."""

from appliance.common.errors import OperatorError
from appliance.protocol.settings import SourceName
from appliance.task_types.base import TaskType
from appliance.task_types.study_keys import NEEDS_TRAINING, KeyRules


class Digits(TaskType):
    """The network of Behera et al. or a small CNN, on MNIST or the bundled digits."""

    noun = "the built-in task for digits"
    has_complete_model = True

    def validate_source(self, source: SourceName) -> None:
        if source == "images":
            raise OperatorError(f"the task {self.task.name} needs digits or mnist", remedy="remove --task")
        if source == "table":
            raise OperatorError(f"the task {self.task.name} needs images, not a table", remedy="remove --task")

    def split_settings(self) -> dict[str, object]:
        return {}

    def key_rules(self) -> KeyRules:
        rules = super().key_rules()
        rules["delivery.compression"] = (NEEDS_TRAINING,)  # both networks have large tensors
        return rules
