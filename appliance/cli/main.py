"""Entry point of the CLI. Commands are imported lazily, which reduces the node's memory use."""

from typing import Any

import click

from appliance import __version__
from appliance.cli.cpu_check import check_cpu
from appliance.cli.shared.help_layout import Group, Section
from appliance.cli.shared.options import PROGRAM
from appliance.cli.shared.stdout_errors import install_checked_stdout
from appliance.common.errors import OperatorError
from appliance.common.text_sanitizing import escape_unprintable
from appliance.jobs.missing_modules import describe_missing_module
from appliance.system.imports import import_and_freeze

_COMMANDS = {
    "init": "init",
    "run": "run",
    "trainer": "trainer",
    "status": "status",
    "check": "check.command",
    "reload": "run",
    "resign": "status",
    "study": "study.command",
    "member": "member.command",
    "model": "model.command",
    "evidence": "evidence",
    "backup": "backup",
    "restore": "backup",
    "data": "data",
    "simulate": "simulate",
    "demo": "demo",
    "experiment": "experiment",
    "pki": "pki",
}
"""Maps each command to its module."""


class _LazyGroup(Group):
    """Imports commands on demand, and reports an OperatorError as one line with exit status 1, without a traceback."""

    def list_commands(self, ctx: click.Context) -> list[str]:  # noqa: ARG002 - override
        return list(_COMMANDS)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:  # noqa: ARG002 - override
        if cmd_name not in _COMMANDS:
            return None
        module = import_and_freeze(f"appliance.cli.{_COMMANDS[cmd_name]}")
        command: click.Command = getattr(module, cmd_name)
        return command

    def main(self, *args: Any, **kwargs: Any) -> Any:
        """Run a command. Help texts always show ``p2pfl-node`` as the program name, even under ``python -m``."""
        install_checked_stdout()
        check_cpu()
        kwargs.setdefault("prog_name", PROGRAM)
        return super().main(*args, **kwargs)

    def invoke(self, ctx: click.Context) -> object:
        try:
            return super().invoke(ctx)
        except OperatorError as error:
            raise click.ClickException(escape_unprintable(str(error))) from None
        except ModuleNotFoundError as import_error:
            if message := describe_missing_module(import_error):
                raise click.ClickException(message) from None
            raise


@click.group(
    cls=_LazyGroup,
    context_settings={"help_option_names": ["-h", "--help"]},
    examples={
        "See a cluster train on this machine, and survive the loss of its leader": "p2pfl-node demo",
        "Write a study that predicts a column of this site's table": "p2pfl-node study new risk --label death",
        "Start the study, and follow it until it finishes": "p2pfl-node study start risk.toml --wait",
    },
    sections=[
        Section(title="To try it on one machine", names=["demo", "init", "simulate"]),
        Section(title="For analysts and data stewards", names=["data", "study", "check", "model"]),
        Section(title="For administrators", names=["member", "run", "status", "reload", "backup", "restore", "pki"]),
        Section(title="For auditors", names=["evidence"]),
        Section(title="Rarely needed", names=["trainer", "resign", "experiment"]),
    ],
)
@click.version_option(__version__, prog_name=PROGRAM)
def main() -> None:
    """Peer-to-peer federated learning without a central server.

    Each organization keeps its data private and runs one node. Raft elects one node as a temporary aggregator. If it
    fails or its period ends, another node takes over and no work is lost.
    """


if __name__ == "__main__":
    main()
