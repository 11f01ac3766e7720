"""``p2pfl-node init``: generates a ready-to-run cluster in a directory."""

import shlex
from pathlib import Path
from typing import Literal, cast

import click

from appliance.cli.options import program_command
from appliance.common.settings import Data, TaskSettings
from appliance.config.cluster_init import ClusterPlan, create_cluster, default_privacy
from appliance.trainer.task_code import code_digest

DEFAULT_NODES = 5


class DataSource(click.ParamType[tuple[str, Path | None]]):
    """Parameter type for ``digits``, ``mnist:PATH`` or ``table:FILE``."""

    name = "digits|mnist:PATH|table:FILE"

    def convert(
        self, value: object, param: click.Parameter | None, ctx: click.Context | None
    ) -> tuple[str, Path | None]:
        source, _, path = str(value).partition(":")
        if (source, path) == ("digits", ""):
            return "digits", None
        if source in {"mnist", "table"} and path:
            return source, Path(path)
        return self.fail(f"{value!r} is not one of digits, mnist:PATH (with MNIST/raw in it), table:FILE", param, ctx)


class ImageSource(DataSource):
    """Parameter type for the image data of the paper's network: ``digits`` or ``mnist:PATH``."""

    name = "digits|mnist:PATH"

    def convert(
        self, value: object, param: click.Parameter | None, ctx: click.Context | None
    ) -> tuple[str, Path | None]:
        source, path = super().convert(value, param, ctx)
        if source == "table":
            self.fail(f"{value!r} is neither digits nor mnist:PATH (with MNIST/raw in it)", param, ctx)
        return source, path


@click.command(short_help="Generate a cluster: keys, configuration and data.")
@click.argument("folder", metavar="DIR", type=click.Path(path_type=Path))
@click.option(
    "--nodes", type=click.IntRange(min=1), help=f"Number of nodes.  [default: one per --host, or {DEFAULT_NODES}]"
)
@click.option(
    "--host",
    "hosts",
    multiple=True,
    default=["127.0.0.1"],
    show_default=True,
    help="Address of all nodes, or repeat once per node.",
)
@click.option(
    "--base-port",
    type=click.IntRange(1, 65535),
    default=7000,
    show_default=True,
    help="Ports: mesh P, consensus P+1, operator P+2. Add 10 for each further node on the same host.",
)
@click.option("--data", type=DataSource(), default="digits", show_default=True, help="Data source.")
@click.option(
    "--alpha",
    type=click.FloatRange(min=0, min_open=True),
    help="Split the data non-IID, with Dirichlet(alpha) label skew.  [default: IID]",
)
@click.option("--seed", type=click.IntRange(min=0), default=0, show_default=True, help="Seed for the data split.")
@click.option("--task", default="ann", show_default=True, help="Task: ann, cnn, tabular, or MODULE:FACTORY.")
@click.option("--task-folder", type=click.Path(path_type=Path), help="Directory that contains the task's module.")
@click.option("--cluster", "name", default="p2pfl", show_default=True, help="Cluster name.")
def init(
    *,
    folder: Path,
    nodes: int | None,
    hosts: tuple[str, ...],
    base_port: int,
    data: tuple[str, Path | None],
    alpha: float | None,
    seed: int,
    task: str,
    task_folder: Path | None,
    name: str,
) -> None:
    """Generate a cluster in DIR: a CA, and each node's configuration, keys and data shard.

    The first study (study.toml in each node's directory) starts automatically.
    """
    nodes = nodes or (len(hosts) if len(hosts) > 1 else DEFAULT_NODES)
    code_dir = task_folder.absolute() if task_folder else None
    plan = ClusterPlan(
        nodes=nodes,
        hosts=hosts,
        base_port=base_port,
        name=name,
        data=Data(source=cast(Literal["digits", "mnist", "table"], data[0]), path=data[1], alpha=alpha, seed=seed),
        task=TaskSettings(name=task, code=code_digest(task, code_dir)),
        code=code_dir,
        privacy=default_privacy(nodes),
    )
    files = create_cluster(folder, plan)
    click.echo(
        f"{folder}: created the cluster {name} with {nodes} node{'s' if nodes > 1 else ''}\n"
        f"Run all nodes in this terminal, until Ctrl-C:\n"
        f"  {program_command()} run --all {shlex.quote(str(folder))}\n"
        f"Or start each node separately, here or on a machine with its directory:\n"
        f"  {program_command()} run --config {shlex.quote(str(files[0]))}\n"
        f"Watch the status:\n"
        f"  {program_command()} status --config {shlex.quote(str(files[0]))} --watch\n"
        f"Keep {folder / 'ca' / 'ca.key'} off the nodes' machines: it issues member certificates."
    )
