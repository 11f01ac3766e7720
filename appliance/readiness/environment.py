"""The lines of ``p2pfl-node check`` on a dataset's interpreter, variables and links. They show no variable's value."""

from appliance.common.wrapping import format_warning
from appliance.config.config import Config
from appliance.protocol.settings import Data
from appliance.protocol.study import Study
from appliance.readiness.report import report_rows
from appliance.study_setup.prepared_environment import outdated_warning
from appliance.task_types.registry import task_type
from appliance.trainer_jobs.site_python import study_python, trainer_python


def report_environment(config: Config, study: Study) -> list[str]:
    """Return the lines on what the study's code gets at this site, and on the settings that don't apply to it."""
    name = study.task.data
    data = config.data.get(name, Data())
    runs_program = task_type(study.task).runs_program
    if study.task.is_built_in or (runs_program and not study.task.bundle):
        return _report_unused(config, study, data)

    lines = []
    if not runs_program:  # a program's dry run reports its interpreter itself
        if data.python or trainer_python(config):
            lines += report_rows("python", [study_python(config, study)])
        if config.trainer.python and not data.python:
            text = f"trainer.python applies only to scripts and Flower apps; for this task, set python in [data.{name}]"
            lines.append(format_warning(text))

    if data.python and (warning := outdated_warning(data.python, study.name)):
        lines.append(format_warning(warning))
    if data.environment:
        lines += report_rows("variables", [", ".join(data.environment)])
    links = data.links or {}
    lines += report_rows("links", [f"{link} -> {target}" for link, target in links.items()])
    return lines


def _report_unused(config: Config, study: Study, data: Data) -> list[str]:
    lines = []
    if python := trainer_python(config):
        lines += report_rows("python", [python])

    settings = {"python": data.python, "environment": data.environment, "links": data.links}
    if keys := [key for key, value in settings.items() if value]:
        reason = "a built-in task" if study.task.is_built_in else "a script that you start yourself"
        lines += report_rows("not used", [f"{', '.join(keys)} of [data.{study.task.data}], because this is {reason}"])
    return lines
