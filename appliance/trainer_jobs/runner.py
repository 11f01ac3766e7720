"""The one way in which a command runs a study's code, or reads the trainer's files."""

import contextlib
import errno
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager
from pathlib import Path
from typing import IO, Any

from msgspec.structs import replace

from appliance.common.errors import ENVIRONMENT_FAILED, OperatorError
from appliance.system.hidden_paths import explain_hidden_paths
from appliance.system.output_files import replacing
from appliance.trainer.confinement import launch
from appliance.trainer.confinement.boundary import Boundary
from appliance.trainer.loading.task_errors import print_traceback
from appliance.trainer_jobs import transient_unit
from appliance.trainer_jobs.child_process import child_worker
from appliance.trainer_jobs.connection import Connection
from appliance.trainer_jobs.consent import ConsentError, require_consent
from appliance.trainer_jobs.job import Code, Job, Result
from appliance.trainer_jobs.job_boundary import find_boundary
from appliance.trainer_jobs.local_site import LocalSite
from appliance.trainer_jobs.service_user import TRAINER_USER, find_service_user
from appliance.trainer_jobs.site_python import trainer_python
from appliance.trainer_jobs.terminal import Terminal
from appliance.trainer_jobs.trainer_links import require_trusted_output

_ACCESS_ERRORS = (errno.ENOENT, errno.EACCES, errno.EROFS)


def execute_job(
    job: Job[Result], site: LocalSite, terminal: Terminal, *, digest: str = "", other_sites: Sequence[LocalSite] = ()
) -> Result:
    """Run a job, and return its result, which is untrusted. Raises OperatorError.

    Another member's code needs this site's consent. For root on an installed node, the job has the user, the
    environment and the sandbox of the trainer service. For anyone else, it has the caller's own permissions.

    Args:
        digest: the value of ``--digest``, by which the user consents to this one run.
        other_sites: further nodes whose data the job reads. Each must consent too.
    """
    sites = [site, *other_sites]
    site = _prefer_installed(sites)

    is_own_code = False
    if job.code is not None:
        is_own_code = True
        for asked_site in sites:
            is_foreign = _require_consent_of(asked_site, job.code, digest, terminal, names_site=bool(other_sites))
            if is_foreign:
                is_own_code = False

        # The installed node must consent too. Otherwise, with another configuration such as a tutorial's, the code of
        # that node's peers would run as if it were the user's own.
        installed = site.find_other_installed()
        if installed is not None:
            local_code = replace(job.code, is_from_node=False)
            is_foreign = require_consent(local_code, installed, digest, terminal)
            if is_foreign:
                site = installed
                is_own_code = False

    boundary = find_boundary(job, sites)
    try:
        with (
            _start_worker(job, site, boundary, is_own_code=is_own_code) as worker,
            terminal.attending(job.activity) as caller,
        ):
            if worker is None:
                return job.run(caller)
            with _open_output(job.output) as output:
                return worker.execute(job, caller, output, caller.print_line)
    except MemoryError:
        raise OperatorError("out of memory", remedy="use less data, or a machine with more memory") from None
    except OperatorError as error:
        print_traceback(error)
        raise _add_remedy(error, job, site) from None


def _prefer_installed(sites: Sequence[LocalSite]) -> LocalSite:
    """Return the first site that is installed, or else the first site."""
    for site in sites:
        if site.is_installed:
            return site
    return sites[0]


def _require_consent_of(site: LocalSite, code: Code, digest: str, terminal: Terminal, *, names_site: bool) -> bool:
    """Call ``require_consent``. With ``names_site``, its error begins with the site's configuration file."""
    try:
        return require_consent(code, site, digest, terminal)
    except ConsentError as error:
        if names_site:
            raise error.with_context(site.file) from None
        raise


def _start_worker(
    job: Job[Any], site: LocalSite, boundary: Boundary | None, *, is_own_code: bool
) -> AbstractContextManager[Connection | None]:
    """Return a context manager that yields the connection to a worker, or None if the job runs in this process."""
    if site.drops_root and transient_unit.is_available():
        user = find_service_user(TRAINER_USER)
        return transient_unit.unit_worker(job, user, boundary, is_own_code=is_own_code)

    if boundary is not None:
        launch.require_confinement(boundary)
    if not launch.can_confine():
        boundary = None

    python = trainer_python(site.config) if job.needs_site_python else ""
    data = job.dataset
    # Without systemd, there is no sandbox into which root's files could be mounted.
    if site.drops_root:
        if job.code is not None or job.needs_site_python:
            return child_worker(python, find_service_user(TRAINER_USER), data, boundary)
    if python or (data is not None and data.needs_own_process):
        return child_worker(python, data=data, boundary=boundary)
    if boundary is None:
        return contextlib.nullcontext()
    if job.can_debug and launch.has_landlock():  # a worker has no terminal
        launch.confine_this_thread(boundary)
        return contextlib.nullcontext()
    return child_worker("", boundary=boundary)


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
        reason = error.strerror or error
        raise OperatorError(f"{target} can't be written ({reason})") from None


def _add_remedy(error: OperatorError, job: Job[Any], site: LocalSite) -> OperatorError:
    lacks_root = site.is_installed and not site.drops_root
    if lacks_root and error.os_errno == errno.EACCES:
        return error.with_further_remedy("to read the trainer's files, run this command with sudo")
    if lacks_root and error.kind == ENVIRONMENT_FAILED and not error.command:  # a program reports no errno
        return error.with_further_remedy("if it can't read the trainer's files, run this command with sudo")

    is_sandboxed = site.drops_root and transient_unit.is_available()
    if not is_sandboxed:
        return error

    configured = [] if site.config is None else site.config.trainer_paths
    unmounted = [path for path in configured if path not in job.inputs.paths]
    if explained := explain_hidden_paths(error, unmounted):
        return explained

    may_lack_access = error.os_errno in _ACCESS_ERRORS or error.kind == ENVIRONMENT_FAILED
    if job.code is not None and may_lack_access:
        sandbox = f"the code runs as {TRAINER_USER}, in its sandbox (docs/reference/running-code.md)"
        return error.with_cause(f"{error.cause}; {sandbox}")
    return error
