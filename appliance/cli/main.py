"""The root of the command line. Imports only the command that is called, which saves memory in the node."""

import importlib
from typing import Any

import click

from appliance import __version__
from appliance.cli.cpu_check import check_processor
from appliance.cli.options import PROGRAM
from appliance.cli.stdout import check_what_is_written
from appliance.common.errors import OperatorError
from appliance.common.text_sanitizing import shown

_COMMANDS = {
    "init": "init",
    "run": "run",
    "trainer": "trainer",
    "status": "status",
    "check": "check",
    "reload": "run",
    "resign": "status",
    "study": "study",
    "member": "member",
    "model": "model",
    "evidence": "evidence",
    "data": "data",
    "simulate": "simulate",
    "demo": "demo",
    "experiment": "experiment",
    "pki": "pki",
}
"""The module of each command, in the order of the help text."""
_ONLY_TRAINER = {"torch", "pyarrow", "dp_accounting", "scipy"}
"""Modules that the package p2pfl-node-core lacks. Most commands don't need them."""


class _Commands(click.Group):
    """Imports a command when it is called. Shows an operator's mistake as one sentence: exit 1, no stack trace."""

    def list_commands(self, ctx: click.Context) -> list[str]:  # noqa: ARG002 - click's
        return list(_COMMANDS)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:  # noqa: ARG002 - click's
        if cmd_name not in _COMMANDS:
            return None
        command: click.Command = getattr(importlib.import_module(f"appliance.cli.{_COMMANDS[cmd_name]}"), cmd_name)
        return command

    def main(self, *args: Any, **kwargs: Any) -> Any:
        """Run a command. Its help always shows the program's name, even after ``python -m``."""
        check_what_is_written()
        check_processor()
        return super().main(*args, **{"prog_name": PROGRAM, **kwargs})

    def invoke(self, ctx: click.Context) -> object:
        try:
            return super().invoke(ctx)
        except OperatorError as error:
            raise click.ClickException(shown(str(error))) from None
        except ModuleNotFoundError as missing:
            if missing.name not in _ONLY_TRAINER:
                raise
            raise click.ClickException(
                f"this needs {missing.name}, which is not installed; install the package p2pfl-trainer, "
                "or use a Python that has it (/etc/sysconfig/p2pfl-trainer)"
            ) from None


@click.group(cls=_Commands, context_settings={"help_option_names": ["-h", "--help"]})
@click.version_option(__version__, prog_name=PROGRAM)
def main() -> None:
    """Federated learning with no server to lose.

    Several organisations each keep private data and run one node. Raft elects one of them as a transient aggregator;
    when it dies or its period ends, another takes over and nothing is lost.
    """


if __name__ == "__main__":
    main()
