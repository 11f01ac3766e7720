"""The built-in tasks for handwritten digits."""

from appliance.config.task_types.base import TaskType


class Digits(TaskType):
    """The network of Behera et al. or a small CNN, on MNIST or the bundled digits."""

    noun = "the built-in task for digits"
    has_complete_model = True
