"""The one way in which a command runs a study's code, or reads the trainer's files."""

import contextlib
import os
import pwd
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass
from pathlib import Path
from typing import IO, Any

from appliance.cli.jobs import transient_unit
from appliance.cli.jobs.child_process import child_worker
from appliance.cli.jobs.connection import Connection
from appliance.cli.jobs.consent import require_consent
from appliance.cli.jobs.job import Job, Result
from appliance.cli.jobs.local_site import LocalSite
from appliance.cli.jobs.site_python import trainer_python
from appliance.cli.jobs.trainer_links import resolve_trusted
from appliance.cli.shared.progress import ProgressReporter, show_progress
from appliance.cli.shared.prompts import prompt_choice
from appliance.cli.shared.service_user import TRAINER_USER, find_service_user
from appliance.common.errors import OperatorError
from appliance.system.hidden_paths import explain_hidden_paths
from appliance.system.output_files import replacing


def run_job(job: Job[Result], site: LocalSite, *, digest: str = "") -> Result:
    """Run a job, and return its result, which is untrusted. Raises OperatorError.

    Another member's code needs this site's consent. For root on an installed node, the job has the user, the
    environment and the sandbox of the trainer service. For anyone else, it has the caller's own permissions.

    Args:
        digest: the value of ``--digest``, by which the user consents to this one run.
    """
    if job.code is not None:
        require_consent(job.code, site, digest)

    try:
        with _start_worker(job, site) as worker, _progress_bar(job.activity) as bar:
            caller = _Terminal(bar)
            if worker is None:
                return job.run(caller)
            with _open_output(job.output) as output:
                return worker.execute(job, caller, output, bar.log)
    except OperatorError as error:
        error.args = (_add_remedy(str(error), job, site),)
        raise


def require_trusted_output(path: Path) -> None:
    """Raise OperatorError if root would write through a link that a study's code may have made."""
    if os.geteuid() == 0:
        with contextlib.suppress(KeyError):  # the packages are not installed
            resolve_trusted(path, pwd.getpwnam(TRAINER_USER))


def _start_worker(job: Job[Any], site: LocalSite) -> AbstractContextManager[Connection | None]:
    """The result yields None if the job runs in this process."""
    if site.drops_root and transient_unit.is_available():
        user = find_service_user(TRAINER_USER)
        return transient_unit.unit_worker(job, user)

    python = trainer_python(site.config) if job.needs_site_python else ""
    # Without systemd, there is no sandbox into which root's files could be mounted.
    if site.drops_root and (job.code is not None or job.needs_site_python):
        return child_worker(python, find_service_user(TRAINER_USER))
    if python:
        return child_worker(python)
    return contextlib.nullcontext()


def _progress_bar(activity: str) -> AbstractContextManager[ProgressReporter]:
    if activity:
        return show_progress(activity)
    return contextlib.nullcontext(ProgressReporter(None, ""))


@contextlib.contextmanager
def _open_output(target: Path | None) -> Iterator[IO[bytes] | None]:
    if target is None:
        yield None
        return
    require_trusted_output(target)
    try:
        with replacing(target) as path, path.open("wb") as file:
            yield file
    except OSError as error:
        raise OperatorError(f"{target} can't be written ({error.strerror or error})") from None


def _add_remedy(message: str, job: Job[Any], site: LocalSite) -> str:
    if site.config is None or not site.is_installed:
        return message
    if site.drops_root:
        paths = [path for path in site.config.trainer_paths if path not in job.inputs.paths]
        return explain_hidden_paths(message, paths) if transient_unit.is_available() else message
    if "Permission denied" in message:
        return f"{message}; to read the trainer's files, run this command with sudo"
    return message


@dataclass(frozen=True, slots=True)
class _Terminal:
    """See ``Caller``."""

    bar: ProgressReporter

    def progress(self, text: str, done: float = 0, total: float | None = None) -> None:
        self.bar.update(text, done, total)

    def ask(self, question: str, answers: Sequence[str], default: str | None) -> str:
        return prompt_choice(question, answers, default)

    def writing(self, target: Path) -> AbstractContextManager[Path]:
        return contextlib.nullcontext(target)
