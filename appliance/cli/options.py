"""Options and helpers shared by several commands."""

import shlex
import shutil
import sys
from pathlib import Path

import click

from appliance.config.config import DEFAULT_PATH

PROGRAM = "p2pfl-node"

config_option = click.option(
    "--config",
    "file",
    type=click.Path(path_type=Path),
    default=DEFAULT_PATH,
    show_default=True,
    envvar="P2PFL_CONFIG",
    show_envvar=True,
    help="Node configuration file.",
)


def program() -> str:
    """Return the command that invokes this program: its name if it is on the PATH, else the current invocation."""
    called = sys.argv[0]
    found = shutil.which(PROGRAM)
    if Path(called).name == "__main__.py":
        return PROGRAM if found else f"{shlex.quote(sys.executable)} -m p2pfl_node"
    is_found = found is not None and Path(found).resolve() == Path(called).resolve()
    return PROGRAM if is_found or Path(called).name != PROGRAM else shlex.quote(called)
