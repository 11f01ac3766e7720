"""Starts a worker as a child process: in a site's own Python, or as the trainer's user where there is no systemd."""

import contextlib
import ctypes
import functools
import os
import pwd
import socket
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import IO, Any, cast

import appliance
from appliance.cli.jobs.connection import Connection
from appliance.common.errors import OperatorError

_CLONE_NEWNET = 0x40000000
_EXIT_TIMEOUT_S = 10.0


@contextlib.contextmanager
def child_worker(site_python: str, user: pwd.struct_passwd | None = None) -> Iterator[Connection]:
    """Start a worker, by default in this Python. With ``user``, it has no network. Raises OperatorError."""
    python = site_python or sys.executable
    subject = f"P2PFL_PYTHON: {python}" if site_python else python

    with _product_directory() as directory:
        try:
            process = _start(python, directory, user)
        except OSError as error:
            raise OperatorError(f"{subject} can't be run ({error.strerror})") from None
        except subprocess.SubprocessError:
            raise OperatorError("root can't leave the network here; run this command as the trainer's user") from None

        with process:
            try:
                yield Connection(
                    writer=cast(IO[bytes], process.stdin),
                    reader=cast(IO[bytes], process.stdout),
                    log=cast(Any, process.stderr).raw,  # a buffered file can't be closed while a thread reads it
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
        for package in ("appliance", "p2pfl_node"):
            Path(directory, package).symlink_to(Path(appliance.__file__).parents[1] / package)
        yield directory


def _start(python: str, product: str, user: pwd.struct_passwd | None) -> subprocess.Popen[bytes]:
    environment = dict(os.environ)
    prepare = None
    if user is not None:
        environment = {name: environment[name] for name in ("PATH", "LANG", "P2PFL_PYTHON") if name in environment}
        environment.update(HOME=user.pw_dir, USER=user.pw_name, LOGNAME=user.pw_name)
        groups = os.getgrouplist(user.pw_name, user.pw_gid)
        prepare = functools.partial(_drop_privileges, user, groups, ctypes.CDLL(None))

    return subprocess.Popen(  # noqa: S603 - the operator's own Python
        [python, "-P", "-m", "appliance.cli.jobs.worker"],
        env={**environment, "PYTHONPATH": product},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        start_new_session=True,  # without the caller's terminal
        preexec_fn=prepare,  # noqa: PLW1509 - the progress bar's thread starts later
    )


def _drop_privileges(user: pwd.struct_passwd, groups: list[int], libc: ctypes.CDLL) -> None:
    # In the trainer's container, root can't create a namespace, and needs none.
    if libc.unshare(_CLONE_NEWNET) and any(name != "lo" for _, name in socket.if_nameindex()):
        raise RuntimeError("the process has a network")
    os.setgroups(groups)
    os.setgid(user.pw_gid)
    os.setuid(user.pw_uid)


def _stop(process: subprocess.Popen[bytes]) -> int:
    """Return the exit status. The worker ends when its input is closed."""
    with contextlib.suppress(BrokenPipeError):
        cast(IO[bytes], process.stdin).close()
    with contextlib.suppress(subprocess.TimeoutExpired):
        return process.wait(_EXIT_TIMEOUT_S)
    process.kill()
    return process.wait()
