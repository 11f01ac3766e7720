"""``p2pfl-node study``: starts, approves, inspects and controls studies."""

import click

from appliance.cli.shared.help_layout import Group, Section
from appliance.cli.shared.lazy_commands import LazyCommands


@click.group(
    cls=Group,
    commands=LazyCommands(
        {
            "amend": "study.amend:amend",
            "approve": "study.approve:approve",
            "code": "study.code:code",
            "compare": "study.compare:compare",
            "delete": "study.control:delete",
            "end-wait": "study.control:end_wait",
            "files": "study.files:files",
            "list": "study.listing:list_",
            "metrics": "study.metrics:metrics",
            "new": "study.new:new",
            "pause": "study.control:pause",
            "prepare": "study.prepare:prepare",
            "propose": "study.start:propose",
            "prune": "study.prepare:prune",
            "refuse": "study.approve:refuse",
            "result": "study.result:result",
            "resume": "study.control:resume",
            "show": "study.show:show",
            "start": "study.start:start",
            "stop": "study.control:stop",
            "traceback": "study.tracebacks:traceback_command",
            "wait": "study.wait:wait",
        }
    ),
    sections=[
        Section(title="Write and start a study (analysts)", names=["new", "propose", "start", "amend"]),
        Section(title="Review a study (data stewards)", names=["show", "code", "approve", "refuse"]),
        Section(title="Install what a study needs (administrators)", names=["prepare", "prune"]),
        Section(
            title="Follow a study, and get its result",
            names=["list", "wait", "result", "compare", "metrics", "traceback"],
        ),
        Section(title="Interrupt or remove a study", names=["pause", "resume", "end-wait", "stop", "delete", "files"]),
    ],
)
def study() -> None:
    """Start, approve, inspect and control studies (training or analyses). Every command works on any node."""
