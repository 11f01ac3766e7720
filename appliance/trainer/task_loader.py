"""Makes a study's task: a built-in one, an installed plug-in, or a module in the site's own folder."""

import importlib
import logging
from pathlib import Path

from appliance.common.errors import OperatorError
from appliance.common.settings import Data, TaskSettings
from appliance.common.text_sanitizing import shown
from appliance.trainer import task_code
from appliance.trainer.import_errors import import_problem
from appliance.trainer.task import Task
from appliance.trainer.vision import declare_operators

log = logging.getLogger(__name__)


def load(settings: TaskSettings, data: Data, cache: Path, folder: Path | None = None) -> Task:
    """Import the task's module and make the task with this site's data.

    The task's factory takes this site's ``Data``, the study's ``task.options``, and the cache.

    Args:
        cache: a folder for data that is prepared once.
        folder: with modules that are not installed.

    Raises:
        OperatorError: the code here differs from the study's, or the task can't be made.
    """
    task_code.require(settings, folder)
    if settings.code is not None:  # a plug-in's
        declare_operators()
    module, _, factory = task_code.place_of(settings.name).partition(":")
    try:
        task = getattr(importlib.import_module(module), factory)(data, settings.options, cache)
    except OperatorError:
        raise
    except Exception as error:
        # A plug-in may raise anything: its author gets the traceback in the log, and the operator a sentence.
        log.debug("the task %s can't be made", settings.name, exc_info=error)
        why = import_problem(error) if isinstance(error, ImportError) else f"{type(error).__name__}: {error}"
        raise OperatorError(f"task.name: {settings.name} can't be made ({why})") from error
    if not isinstance(task, Task):
        raise OperatorError(
            f"task.name: {settings.name} made no appliance.trainer.task.Task, but {type(task).__name__}"
        )
    if len(task.class_names):
        names = shown(", ".join(map(str, task.class_names)))[:300]
        if len(task.class_names) != task.classes:
            raise OperatorError(f"the task {task.name} has {task.classes} classes, and here it names others: {names}")
        log.info("the classes of the task %s here: %s", task.name, names)
    for note in task.notes:
        log.info("data %s: %s", settings.data, note)
    return task
