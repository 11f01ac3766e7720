"""The bundle beside a study file, and the options for the program in it."""

import contextlib
import re
import shutil
import tomllib
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any

import click

from appliance.cli.shared.options import config_argument
from appliance.common.errors import OperatorError, prepare_command, with_study_to_prepare
from appliance.common.shell import format_command
from appliance.common.wrapping import format_warning
from appliance.config.config import Config
from appliance.protocol.bundle import Bundle
from appliance.protocol.settings import TaskSettings
from appliance.protocol.study import Study
from appliance.study_setup.bundle_files import SUFFIX, changed_source_warning, read_study_bundle
from appliance.study_setup.pinned_files import find_files_directory
from appliance.study_setup.prepared_weights import site_code_directory

_CONFIG_TOKEN = re.compile(r"""[^\s=]+=(?:"[^"]*"|'[^']*'|\S*)|\S+""")
"""Matches KEY=VALUE, where a quoted value may have spaces, or else any other word."""


def find_local_bundle(study: Study, study_file: Path) -> Bundle | None:
    """Return the study's bundle if it is beside its file, and warn if it is outdated. Raises OperatorError."""
    if warning := changed_source_warning(study, study_file.parent, study_file.name):
        text, command = warning
        click.echo(format_warning(text), err=True)
        click.echo(f"  {format_command(command)}{config_argument()}", err=True)  # unwrapped, so that it can be copied
    return read_study_bundle(study, study_file.parent)


def require_local_bundle(study: Study, study_file: Path) -> Bundle | None:
    """Return the bundle beside a study's file, or raise OperatorError. Return None for a study without a bundle."""
    bundle = find_local_bundle(study, study_file)
    if bundle is None and study.task.bundle:
        folder = study_file.with_name(study.name + SUFFIX)
        raise OperatorError(
            f"task.bundle: {folder} does not have this code, which this command would run",
            remedy="for a study of the cluster, write it there and review it",
            command=["p2pfl-node", "study", "code", "NAME", "--out", folder],
        )
    return bundle


@contextlib.contextmanager
def naming_draft(study_file: Path) -> Iterator[None]:
    """Make an OperatorError advise ``study prepare FILE``, because the cluster does not know a draft's name."""
    try:
        yield
    except OperatorError as error:
        raise with_study_to_prepare(error, study_file) from None


def find_local_files(study: Study, study_file: Path, configs: Sequence[Config]) -> Path | None:
    """Return the directory beside a study's file with its pinned files, unless one of these sites has its own."""
    if any(_has_own_files(config, study.task) for config in configs):
        return None

    directory = find_files_directory(study, study_file.parent)
    if directory is not None and configs:
        command = format_command(prepare_command(study_file, "--weights", directory))
        text = f"this run reads the pinned files from {directory}. The trainer does not, so install them with {command}"
        click.echo(format_warning(text), err=True)
    return directory


def _has_own_files(config: Config, task: TaskSettings) -> bool:
    """Return whether a site names a directory for pinned files, or has any of a task's. The run verifies them."""
    if config.studies.code is not None:
        return True

    directory = site_code_directory(config, task)
    if directory is None:
        return False

    for name in task.files:
        try:
            (directory / name).lstat()
        except FileNotFoundError:
            continue
        except OSError:
            pass  # the trainer may be able to read what this user can't
        return True
    return False


def _find_python(_: click.Context, __: click.Parameter, value: str | None) -> Path | None:
    if value is None:
        return None
    executable = shutil.which(value)
    if executable is None:
        raise click.BadParameter(f"{value} is not an executable file")
    # Not resolved: the link to its base interpreter would leave a virtual environment.
    return Path(executable).absolute()


def python_option(help_text: str) -> Callable[[Callable[..., None]], Callable[..., None]]:
    return click.option("--python", metavar="PATH", callback=_find_python, help=help_text)


def parse_flower_config(option: str, texts: Iterable[str]) -> dict[str, Any]:
    """Parse Flower's syntax for config values, such as ``rounds=3 name="a b"``."""
    values: dict[str, Any] = {}
    for text in texts:
        pairs = _CONFIG_TOKEN.findall(text)
        try:
            table = tomllib.loads("\n".join(pairs))
            values |= _flatten(table)
        except (tomllib.TOMLDecodeError, TypeError):
            raise click.UsageError(f"""{option} needs numbers, true, false or quoted text: 'a=1 b="x"'""") from None
    return values


def _flatten(table: dict[str, Any], prefix: str = "") -> dict[str, Any]:
    """Return the values of nested tables by their dotted keys. Raises TypeError for a list, a date or a time."""
    values: dict[str, Any] = {}
    for key, value in table.items():
        if isinstance(value, dict):
            values |= _flatten(value, f"{prefix}{key}.")
        elif isinstance(value, str | int | float):
            values[prefix + key] = value
        else:
            raise TypeError
    return values
