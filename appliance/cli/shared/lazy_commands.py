"""Imports only the subcommand that runs, which saves most of a short command's time."""

from collections import UserDict
from typing import Any

import click

from appliance.system.imports import import_and_freeze


class LazyCommands(UserDict[str, Any]):
    """The ``commands`` of a group. A value may be ``MODULE:NAME``, with a module below ``appliance.cli``."""

    def __getitem__(self, name: str) -> click.Command:
        entry = self.data[name]
        if isinstance(entry, click.Command):
            return entry

        module_name, _, attribute = entry.partition(":")
        module = import_and_freeze(f"appliance.cli.{module_name}")
        command: click.Command = getattr(module, attribute)
        return command
