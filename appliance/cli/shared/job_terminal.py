"""Runs a job with its progress, warnings and questions on the terminal."""

import contextlib
import sys
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass
from pathlib import Path

import click

from appliance.cli.shared.options import config_argument
from appliance.cli.shared.progress import ProgressReporter, show_progress
from appliance.cli.shared.prompts import prompt_choice
from appliance.common.wrapping import format_warning
from appliance.trainer_jobs.job import Job, Result
from appliance.trainer_jobs.local_site import LocalSite
from appliance.trainer_jobs.runner import execute_job
from appliance.trainer_jobs.terminal import AttendedCaller


def run_job(job: Job[Result], site: LocalSite, *, digest: str = "", other_sites: Sequence[LocalSite] = ()) -> Result:
    """Call ``execute_job`` for the user of this command."""
    return execute_job(job, site, CommandTerminal(), digest=digest, other_sites=other_sites)


class CommandTerminal:
    """The ``Terminal`` of a Click command."""

    def warn(self, text: str) -> None:
        click.echo(format_warning(text), err=True)

    def confirm_run(self, warning: str, digest: str) -> bool:
        if sys.stdin is None or not sys.stdin.isatty():
            return False

        self.warn(warning)
        click.echo(f"The study's digest is {digest}.", err=True)
        return click.confirm("Have you reviewed it, and do you want to run it once?", err=True)

    def config_argument(self, file: Path) -> str:
        return config_argument(file)

    @contextlib.contextmanager
    def attending(self, activity: str) -> Iterator[AttendedCaller]:
        with _progress_bar(activity) as bar:
            yield _TerminalCaller(bar)


def _progress_bar(activity: str) -> AbstractContextManager[ProgressReporter]:
    if activity:
        return show_progress(activity)
    return contextlib.nullcontext(ProgressReporter(bar=None, text=""))


@dataclass(frozen=True, slots=True)
class _TerminalCaller:
    bar: ProgressReporter

    def progress(self, text: str, done: float = 0, total: float | None = None) -> None:
        self.bar.update(text, done, total)

    def ask(self, question: str, answers: Sequence[str], default: str | None) -> str:
        with self.bar.hidden():
            return prompt_choice(question, answers, default)

    def writing(self, target: Path) -> AbstractContextManager[Path]:
        return contextlib.nullcontext(target)

    def print_line(self, line: str) -> None:
        self.bar.log(line)
