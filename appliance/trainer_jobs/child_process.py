"""Starts a worker as a child process: in a site's own Python, or as the trainer's user where there is no systemd."""

import contextlib
import ctypes
import functools
import io
import os
import pwd
import socket
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import IO, cast

import appliance
from appliance.common.errors import OperatorError
from appliance.protocol.settings import Data
from appliance.trainer.confinement import launch
from appliance.trainer.confinement.boundary import Boundary
from appliance.trainer_jobs.connection import Connection

_CLONE_NEWNET = 0x40000000
_EXIT_TIMEOUT_S = 10.0


@contextlib.contextmanager
def child_worker(
    site_python: str, user: pwd.struct_passwd | None = None, data: Data | None = None, boundary: Boundary | None = None
) -> Iterator[Connection]:
    """Start a worker in the interpreter ``site_python``, or in this Python if that is empty.

    With ``user``, the worker runs as that user, and has no network. With ``data``, it has that dataset's
    variables, and its interpreter if it names one. With ``boundary``, it is confined. Raises OperatorError.
    """
    python = site_python or sys.executable
    subject = f"P2PFL_PYTHON: {python}" if site_python else python
    data = data or Data()
    if data.python:
        python = str(data.python)
        subject = f"the dataset's python, {python},"

    with _product_directory() as directory:
        search_path = [directory]
        if python == sys.executable and user is None and not data.needs_own_process:
            search_path += filter(None, sys.path)  # the job finds what it would find in this process
        variables = {**(data.environment or {}), "PYTHONPATH": os.pathsep.join(search_path)}
        try:
            process = _start(python, user, variables, boundary)
        except OSError as error:
            raise OperatorError(f"{subject} can't be run ({error.strerror})") from None
        except subprocess.SubprocessError:
            raise OperatorError(
                "root can't leave the network here", remedy="run this command as the trainer's user"
            ) from None

        with process:
            try:
                stderr = cast(io.BufferedReader, process.stderr)
                yield Connection(
                    writer=cast(IO[bytes], process.stdin),
                    reader=cast(IO[bytes], process.stdout),
                    log=cast(IO[bytes], stderr.raw),  # a buffered file can't be closed while a thread reads it
                    directory=None,
                    describe_exit=lambda: f"{subject} has exited with status {_stop(process)}",
                )
            finally:
                _stop(process)


@contextlib.contextmanager
def _product_directory() -> Iterator[str]:
    """Yield a directory with the product's packages, but not its libraries, which are compiled for this Python."""
    with tempfile.TemporaryDirectory(prefix="p2pfl-node.job.") as directory:
        Path(directory).chmod(0o755)
        installation = Path(appliance.__file__).parents[1]
        for package in ("appliance", "p2pfl_node"):
            Path(directory, package).symlink_to(installation / package)
        yield directory


def _start(
    python: str, user: pwd.struct_passwd | None, variables: dict[str, str], boundary: Boundary | None
) -> subprocess.Popen[bytes]:
    environment = dict(os.environ)
    prepare = None
    if user is not None:
        environment = {name: environment[name] for name in ("PATH", "LANG", "P2PFL_PYTHON") if name in environment}
        environment.update(HOME=user.pw_dir, USER=user.pw_name, LOGNAME=user.pw_name)
        groups = os.getgrouplist(user.pw_name, user.pw_gid)
        libc = ctypes.CDLL(None)
        prepare = functools.partial(_drop_privileges, user, groups, libc)

    return launch.spawn(
        boundary,
        [python, "-P", "-m", "appliance.trainer_jobs.worker"],
        {**environment, **variables},
        user,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        start_new_session=True,  # without the caller's terminal
        preexec_fn=prepare,  # the progress bar's thread starts later
    )


def _drop_privileges(user: pwd.struct_passwd, groups: list[int], libc: ctypes.CDLL) -> None:
    has_own_namespace = libc.unshare(_CLONE_NEWNET) == 0
    # In the trainer's container, root can't create a namespace, and needs none.
    if not has_own_namespace and any(name != "lo" for _, name in socket.if_nameindex()):
        raise RuntimeError("the process has a network")

    os.setgroups(groups)
    os.setgid(user.pw_gid)
    os.setuid(user.pw_uid)


def _stop(process: subprocess.Popen[bytes]) -> int:
    """End a worker by closing its input, kill it if that takes too long, and return its exit status."""
    with contextlib.suppress(BrokenPipeError):
        cast(IO[bytes], process.stdin).close()
    with contextlib.suppress(subprocess.TimeoutExpired):
        return process.wait(_EXIT_TIMEOUT_S)

    process.kill()
    return process.wait()
