"""Validates ``environment`` and ``links`` of a dataset. No message quotes a variable's value."""

import re
from collections.abc import Iterator
from pathlib import PurePosixPath

from appliance.protocol.settings import Data, Machine

_VARIABLE_NAME = re.compile(r"[A-Za-z_][A-Za-z0-9_]*")
_RESERVED_PREFIXES = ("P2PFL_", "WATCHDOG_")
_RESERVED_VARIABLES = (
    "FLWR_DISABLE_UPDATE_CHECK",
    "FLWR_HOME",
    "FLWR_TELEMETRY_ENABLED",
    "NOTIFY_SOCKET",
    "PYTHONUNBUFFERED",
)
_RESERVED_FILE_PREFIXES = (".p2pfl-node", ".rounds", "program-output.", "server-app.log")
"""The trainer writes these files in a working directory, and must not do so through a link."""


def find_environment_errors(data: Data, machine: Machine) -> Iterator[tuple[str, str]]:
    """Yield each invalid key, relative to ``[data.NAME]``, with its problem."""
    for name, value in (data.environment or {}).items():
        if problem := _find_variable_error(name, value, machine):
            yield f"environment.{name}", problem

    links = data.links or {}
    for name, target in links.items():
        if problem := _find_link_error(name, set(links)):
            yield f"links.{name}", problem
        if "\0" in str(target):
            yield f"links.{name}", "has a null character"


def _find_variable_error(name: str, value: str, machine: Machine) -> str:
    if not _VARIABLE_NAME.fullmatch(name):
        return "is not a variable's name; use letters, digits and underscores"
    if name in ("PYTHONPATH", "PYTHONHOME"):
        return "is reserved for the trainer; install the packages in an interpreter, and name it in python"
    if name in _RESERVED_VARIABLES or name.startswith(_RESERVED_PREFIXES):
        return "is reserved for the trainer; remove it"
    if name == "CUDA_VISIBLE_DEVICES" and value and machine.device == "cpu":
        return 'has no effect with trainer.device = "cpu"'
    if "\0" in value:
        return "has a null character"
    return ""


def _find_link_error(name: str, names: set[str]) -> str:
    parts = name.split("/")
    if "\0" in name or any(part in ("", ".", "..") for part in parts):
        return 'must be a path inside the working directory, such as "data" or "data/rows.csv", without "." or ".."'
    if parts[0].startswith(_RESERVED_FILE_PREFIXES):
        return "is reserved for the trainer; choose another name"

    for parent in PurePosixPath(name).parents:
        if str(parent) in names:
            return f"is inside the link {parent}, so it would be created among the site's data"
    return ""
