"""Options and helpers shared by several commands."""

import os
import re
import shutil
import sys
from pathlib import Path
from typing import get_args

import click
from click.core import ParameterSource

from appliance.common.shell import Word, format_command
from appliance.config.config import DEFAULT_PATH
from appliance.protocol.settings import Data, SourceName

PROGRAM = "p2pfl-node"
FILE = click.Path(path_type=Path)
_STUDY_COMMAND = re.compile(rf"{PROGRAM} (study (pause|resume|stop|wait)|model list --study) [\w.-]+")

config_option = click.option(
    "--config",
    "file",
    type=FILE,
    default=DEFAULT_PATH,
    show_default=True,
    envvar="P2PFL_CONFIG",
    show_envvar=True,
    help="The node's configuration file.",
)


def is_given(parameter: str) -> bool:
    """Return whether the command line sets a parameter of the current command."""
    return click.get_current_context().get_parameter_source(parameter) is ParameterSource.COMMANDLINE


def config_words(file: Path | None = None) -> list[Word]:
    """Return the current command's ``--config`` and its value, or no words if it has none.

    ``file`` selects the configuration file, if the command takes several.
    """
    context = click.get_current_context(silent=True)
    if context is None:
        return []
    if is_given("file"):
        return ["--config", context.params["file"]]
    if is_given("files") and file is not None and file in context.params["files"]:
        return ["--config", file]
    return []


def config_argument(file: Path | None = None) -> str:
    """Return ``config_words`` as the end of a printed command: after a space, or as an empty string."""
    words = config_words(file)
    return f" {format_command(words)}" if words else ""


def with_config(text: str) -> str:
    """Add the current command's ``--config``, if it has one, to the commands in a text that control a study."""
    option = config_argument()
    return _STUDY_COMMAND.sub(lambda command: command.group() + option, text)


def program_command() -> str:
    """Return the command that invokes this program: its name if it is on the PATH, else the current invocation."""
    argv0 = sys.argv[0]
    on_path = shutil.which(PROGRAM)
    if Path(argv0).name == "__main__.py":
        if on_path:
            return PROGRAM
        return format_command([sys.executable, "-m", "p2pfl_node"])

    is_same_program = on_path is not None and Path(on_path).resolve() == Path(argv0).resolve()
    if Path(argv0).name == PROGRAM and not is_same_program:
        return format_command([argv0])
    return PROGRAM


class DataSource(click.ParamType[tuple[str, Path | None]]):
    """Parameter type for ``digits``, ``mnist:PATH``, ``table:FILE`` or ``images:DIR``."""

    name = "digits|mnist:PATH|table:FILE|images:DIR"

    def get_metavar(self, param: click.Parameter, ctx: click.Context) -> str:  # noqa: ARG002 - an override
        return self.name  # click would print it in capitals

    def convert(
        self, value: object, param: click.Parameter | None, ctx: click.Context | None
    ) -> tuple[str, Path | None]:
        source, _, path = str(value).partition(":")
        if source == "digits" and not path:
            return "digits", None
        if source in {"mnist", "table", "images"} and path:
            return source, Path(os.path.expanduser(path))  # the shell leaves a ~ after the colon
        known = "digits, mnist:PATH (with MNIST/raw in it), table:FILE, images:DIR"
        return self.fail(f"{value!r} is not one of {known}", param, ctx)


class SiteData(DataSource):
    """Like ``DataSource``, but it also takes a plain directory, whose source is the default of ``Data``."""

    name = f"DIR|{DataSource.name}"

    def convert(
        self, value: object, param: click.Parameter | None, ctx: click.Context | None
    ) -> tuple[str, Path | None]:
        text = str(value)
        source, separator, _ = text.partition(":")
        has_source = bool(separator) and source in get_args(SourceName)
        if has_source or text in ("", "digits"):
            return super().convert(value, param, ctx)

        is_for_other_machine = os.path.isabs(text) and not os.path.exists(text)
        has_arrays = os.path.isfile(text) and text.endswith((".npz", ".npy"))
        if not os.path.isdir(text) and not has_arrays and not is_for_other_machine:
            problem = "is not a directory" if os.path.exists(text) else "does not exist"
            self.fail(
                f"{text!r} {problem}; give a directory, an .npz file, digits, mnist:PATH, table:FILE or images:DIR",
                param,
                ctx,
            )
        return Data().source, Path(text)


digest_option = click.option(
    "--digest",
    default="",
    help="Run the unapproved code of another member once, if its study has this digest, as printed by study show.",
)
