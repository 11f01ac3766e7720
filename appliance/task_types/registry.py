"""Finds the type of a task."""

from appliance.protocol.settings import FLOWER_TASK, IMAGE_TASK, SCRIPT_TASK, STATISTICS_TASK, TaskSettings
from appliance.task_types.analysis import Analysis
from appliance.task_types.base import TaskType
from appliance.task_types.digits import Digits
from appliance.task_types.flower_app import FlowerApp
from appliance.task_types.images import Images
from appliance.task_types.plugin import Plugin
from appliance.task_types.script import Script
from appliance.task_types.statistics import Statistics
from appliance.task_types.tabular_network import TabularNetwork
from appliance.task_types.trees import Trees

_BY_NAME: dict[str, type[TaskType]] = {
    "ann": Digits,
    "cnn": Digits,
    "tabular": TabularNetwork,
    IMAGE_TASK: Images,
    SCRIPT_TASK: Script,
}
TASK_TYPES = frozenset({*_BY_NAME.values(), Trees, FlowerApp, Plugin, Statistics, Analysis})


def task_type(task: TaskSettings) -> TaskType:
    """Return the type of a task. It never raises: a Byzantine member can start a study with any options."""
    if task.kind == "analysis":
        return Statistics(task) if task.name == STATISTICS_TASK else Analysis(task)
    if task.has_trees:
        return Trees(task)
    if task.name == FLOWER_TASK and task.bundle:  # an installed plug-in may have the same name
        return FlowerApp(task)

    type_class = _BY_NAME.get(task.name, Plugin)
    return type_class(task)
