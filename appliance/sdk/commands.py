"""Runs a command of ``p2pfl-node`` for ``Node``.

A separate process has the node's libraries, so a notebook needs neither PyTorch nor the same version of Python.
"""

import importlib.util
import logging
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path

from appliance.common.errors import OperatorError
from appliance.common.frames import command_variables
from appliance.config.config import DEFAULT_PATH
from appliance.sdk.prediction_process import Outcome, run_prediction
from appliance.system.installation import PACKAGED_COMMAND, is_packaged_code

_ERROR_PREFIX = "\nError: "
_WRITTEN_FILES = re.compile(r"^wrote\b.*(\n  .*)*", re.MULTILINE)
"""``study result --out`` reports success on standard error, because standard output holds the result."""

log = logging.getLogger(__name__)


def run_command(config: Path, command: str, arguments: Sequence[object], options: Mapping[str, object]) -> str:
    """Run a command such as ``model export``, and return its standard output. Its notes are logged as a warning.

    Args:
        options: values by name, with underscores for hyphens. True is a flag, a list repeats the option, and None and
            False omit it.

    Raises:
        OperatorError: the command has failed.
    """
    words = [*command.split(), *_format_arguments(config, arguments, options)]
    return _run(config, command, words)


def run_script_command(
    config: Path,
    command: str,
    paths: Sequence[object],
    options: Mapping[str, object],
    script_arguments: Sequence[object] | None,
) -> str:
    """Like ``run_command``, for a command that takes a script's own arguments after ``--``.

    The node's file is passed in the environment, because ``simulate --config`` would make it the only site.

    Args:
        paths: the names and paths that precede the options.
        script_arguments: None omits ``--``, which is not the same as passing no arguments.
    """
    if isinstance(script_arguments, str | bytes | Mapping):
        raise OperatorError('arguments: must be a list, such as ["--lr", 0.1]')

    words = [*command.split(), *map(str, paths), *_format_options(options)]
    if script_arguments is not None:
        words += ["--", *map(str, script_arguments)]
    return _run(config, command, words)


def run_predict_command(
    config: Path, arguments: Sequence[object], options: Mapping[str, object], content: bytes
) -> bytes:
    """Like ``run_command``, for ``model predict`` with ``content`` as standard input. Further calls are fast."""
    words = _format_arguments(config, arguments, options)
    outcome = run_prediction(_find_program(config), config, words, content)
    return _read_output("model predict", outcome)


def _format_arguments(config: Path, arguments: Sequence[object], options: Mapping[str, object]) -> list[str]:
    return [f"--config={config}", *_format_options(options), "--", *map(str, arguments)]


def _run(config: Path, command: str, words: Sequence[str]) -> str:
    environment = os.environ | command_variables(str(config))
    process = subprocess.run(  # noqa: S603 - this product's own command, without a shell
        [*_find_program(config), *words], input=b"", env=environment, capture_output=True, check=False
    )
    outcome = Outcome(status=process.returncode, stdout=process.stdout, stderr=process.stderr)
    return _read_output(command, outcome).decode(errors="replace")


def _read_output(command: str, outcome: Outcome) -> bytes:
    stderr = outcome.stderr.decode(errors="replace")
    if outcome.status == 0:
        _log_notes(stderr)
        return outcome.stdout

    notes, _, error = f"\n{stderr}".rpartition(_ERROR_PREFIX)
    if not notes.startswith("\nUsage: "):
        _log_notes(notes)
    raise OperatorError(error.strip() or f"p2pfl-node {command} ended with the status {outcome.status}")


def _find_program(config: Path) -> list[str]:
    belongs_to_packages = is_packaged_code() or config.resolve() == DEFAULT_PATH
    if belongs_to_packages and PACKAGED_COMMAND.exists():
        return [str(PACKAGED_COMMAND)]

    # The standalone client has no commands. With -P, a notebook's files can't shadow a library.
    if importlib.util.find_spec("appliance.cli") is not None:
        return [sys.executable, "-P", "-m", "p2pfl_node"]

    program = shutil.which("p2pfl-node")
    if program is None:
        raise OperatorError("this method needs the command p2pfl-node", remedy="add its directory to PATH")
    return [program]


def _format_options(options: Mapping[str, object]) -> list[str]:
    return [word for name, value in options.items() for word in _format_option(name, value)]


def _format_option(name: str, value: object) -> list[str]:
    option = "--" + name.replace("_", "-")
    if value is None or value is False:
        return []
    if value is True:
        return [option]
    if isinstance(value, list | tuple):
        return [f"{option}={item}" for item in value]
    return [f"{option}={value}"]


def _log_notes(text: str) -> None:
    if written := _WRITTEN_FILES.search(text):
        log.info("%s", written.group())
        text = text.replace(written.group(), "")
    if text.strip():
        log.warning("%s", text.strip())
