"""Entry point of the CLI. Commands are imported lazily, which reduces the node's memory use."""

from typing import Any, NamedTuple

import click

from appliance import __version__
from appliance.cli.cpu_check import check_cpu
from appliance.cli.shared.help_layout import Group, Section
from appliance.cli.shared.lazy_commands import LazyCommands
from appliance.cli.shared.options import PROGRAM
from appliance.cli.shared.stdout_errors import install_checked_stdout
from appliance.common.errors import OperatorError
from appliance.common.text_sanitizing import escape_unprintable
from appliance.trainer_jobs.missing_modules import describe_missing_module


class _Entry(NamedTuple):
    """A command's module, and its line in ``--help``, which therefore imports no command."""

    module: str
    summary: str


_COMMANDS = {
    "init": _Entry("init", "Generate a cluster: keys, configuration and data."),
    "run": _Entry("run", "Run the node in the foreground."),
    "trainer": _Entry("trainer", "Run only the trainer (run starts one by default)."),
    "status": _Entry("status", "Show the status of the node and the cluster."),
    "check": _Entry("check.command", "Validate the configuration, or dry-run a study."),
    "reload": _Entry("run", "Reload the node's configuration."),
    "resign": _Entry("status", "Transfer leadership to another node."),
    "study": _Entry("study.command", "Start, approve, inspect and control studies."),
    "member": _Entry("member.command", "Found a cluster, and manage its membership."),
    "model": _Entry("model.command", "List, export, apply, compare and roll back models."),
    "evidence": _Entry("evidence", "Export a study's signed audit trail."),
    "backup": _Entry("backup", "Back up this site's node while it runs."),
    "restore": _Entry("backup", "Restore a backup on a stopped node or a new machine."),
    "data": _Entry("data", "Inspect tables, and describe them to the other sites."),
    "simulate": _Entry("simulate.command", "Simulate a study or a script with many sites on this machine."),
    "demo": _Entry("demo", "Demonstrate leader failover on a local cluster."),
    "experiment": _Entry("experiment", "Reproduce the paper's experiments on a local cluster."),
    "pki": _Entry("pki", "Manage the CA and node certificates."),
}


class _Program(Group):
    """The group of all commands. It reports an OperatorError as one line with exit status 1, without a traceback."""

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        command = super().get_command(ctx, cmd_name)
        if command is not None:
            command.short_help = _COMMANDS[cmd_name].summary
        return command

    def _rows(self, ctx: click.Context) -> dict[str, tuple[str, str]]:  # noqa: ARG002 - override
        return {name: (name, entry.summary) for name, entry in _COMMANDS.items()}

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
    cls=_Program,
    commands=LazyCommands({name: f"{entry.module}:{name}" for name, entry in _COMMANDS.items()}),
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
