"""The users of the installed services. This module acts as the node's user, and a job as the trainer's."""

import os
import pwd
from collections.abc import Callable
from typing import NoReturn

import msgspec

from appliance.common.errors import OperatorError
from appliance.config.config import Config
from appliance.site.client import INSTALLED_STATE_DIR

NODE_USER = "p2pfl-node"
"""The system user of the installed node, which has the keys and network access."""
TRAINER_USER = "p2pfl-trainer"
"""The system user of the installed trainer, which reads the data."""


def find_service_user(name: str) -> pwd.struct_passwd:
    """Return a user's entry in the password database. Raises OperatorError if the user does not exist."""
    try:
        return pwd.getpwnam(name)
    except KeyError:
        raise OperatorError(
            f"this machine has no user {name}",
            remedy="install the packages, or run this as the node's user instead of root",
        ) from None


def run_as_node(config: Config, func: Callable[[], str]) -> str:
    """Run ``func`` as the node's user if called as root on an installed node: root could read more files.

    Raises OperatorError.
    """
    if config.state != INSTALLED_STATE_DIR or os.geteuid() != 0:
        return func()

    user = find_service_user(NODE_USER)
    read_fd, write_fd = os.pipe()
    pid = os.fork()
    if pid == 0:
        _run_child(user, func, write_fd)

    os.close(write_fd)
    with os.fdopen(read_fd, "rb") as pipe:
        content = pipe.read()
    _, status = os.waitpid(pid, 0)
    if status or not content:
        raise OperatorError(content.decode(errors="replace") or "the command's process exited without output")
    return msgspec.msgpack.decode(content, type=str)


def _run_child(user: pwd.struct_passwd, func: Callable[[], str], write_fd: int) -> NoReturn:
    """Become the node's user and run ``func``. Write its result and exit with 0, or write an error and exit with 1."""
    status = 1
    try:
        with os.fdopen(write_fd, "wb") as output:
            try:
                os.initgroups(NODE_USER, user.pw_gid)
                os.setgid(user.pw_gid)
                os.setuid(user.pw_uid)
                result = func()
                output.write(msgspec.msgpack.encode(result))
                status = 0
            except OperatorError as error:
                output.write(str(error).encode())
            except BaseException as error:
                output.write(f"the command could not run ({type(error).__name__}: {error})".encode())
    finally:
        os._exit(status)
