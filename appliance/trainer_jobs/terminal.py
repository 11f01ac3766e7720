"""What running a job needs from the command's user interface."""

from contextlib import AbstractContextManager
from pathlib import Path
from typing import Protocol

from appliance.trainer_jobs.job import Caller


class AttendedCaller(Caller, Protocol):
    """The ``Caller`` in the command's own process."""

    def print_line(self, line: str) -> None:
        """Show a line that the worker has printed."""


class Terminal(Protocol):
    """The user who runs a command."""

    def warn(self, text: str) -> None: ...

    def confirm_run(self, warning: str, digest: str) -> bool:
        """Ask whether to run the code of the study with this digest once. Return False if nobody can answer."""

    def config_argument(self, file: Path) -> str:
        """Return what an advised command needs to select this configuration, after a space; empty if nothing."""

    def attending(self, activity: str) -> AbstractContextManager[AttendedCaller]:
        """Show a job's progress, unless ``activity`` is empty."""
