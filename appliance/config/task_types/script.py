"""Training scripts that use the site API."""

from appliance.config.task_types.program import Program


class Script(Program):
    """A script that the study carries in its bundle, or that each site starts itself."""

    noun = "a script"
