"""The task options that a user may omit. They are written into the study, so a later default changes no stored one."""

from msgspec.structs import replace

from appliance.protocol.study import Study
from appliance.task_types.registry import task_type

_UNSET_OPTION = "unset"
"""In a user's study, says that an option is absent instead of having its default, as it is in some stored studies."""


def with_default_options(study: Study) -> Study:
    """Return the study that a user's file or request means."""
    options = dict(study.task.options)
    for key, default in task_type(study.task).default_options(study).items():
        if key not in options:
            options[key] = default
        elif options[key] == _UNSET_OPTION:
            del options[key]

    task = replace(study.task, options=options)
    return replace(study, task=task)


def with_unset_options(study: Study) -> Study:
    """Return a study as a user would write it. This is the inverse of ``with_default_options``."""
    options = dict(study.task.options)
    for key in task_type(study.task).default_options(study):
        options.setdefault(key, _UNSET_OPTION)

    task = replace(study.task, options=options)
    return replace(study, task=task)
