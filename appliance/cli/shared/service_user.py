"""The users of the installed services. ``appliance.cli.jobs`` acts as the trainer's, and this module as the node's."""

import os
import pwd
from collections.abc import Callable

import msgspec

from appliance.common.errors import OperatorError
from appliance.config.config import Config
from appliance.site.client import INSTALLED

NODE_USER, TRAINER_USER = "p2pfl-node", "p2pfl-trainer"
"""System users of the installed services. The node has the keys and network access; the trainer reads the data."""


def find_service_user(name: str) -> pwd.struct_passwd:
    """Raises OperatorError."""
    try:
        return pwd.getpwnam(name)
    except KeyError:
        raise OperatorError(
            f"this machine has no user {name}; install the packages, or run this as the node's user instead of root"
        ) from None


def run_as_node(config: Config, func: Callable[[], str]) -> str:
    """Run ``func`` as the node's user if called as root on an installed node: root could read more files.

    Raises OperatorError.
    """
    if config.state != INSTALLED or os.geteuid() != 0:
        return func()
    user = find_service_user(NODE_USER)
    read_fd, write_fd = os.pipe()
    pid = os.fork()
    if pid == 0:
        status = 1
        try:
            with os.fdopen(write_fd, "wb") as output:
                try:
                    os.initgroups(NODE_USER, user.pw_gid)
                    os.setgid(user.pw_gid)
                    os.setuid(user.pw_uid)
                    output.write(msgspec.msgpack.encode(func()))
                    status = 0
                except OperatorError as error:
                    output.write(str(error).encode())
                except BaseException as error:
                    output.write(f"the command could not run ({type(error).__name__}: {error})".encode())
        finally:
            os._exit(status)
    os.close(write_fd)
    with os.fdopen(read_fd, "rb") as pipe:
        content = pipe.read()
    _, status = os.waitpid(pid, 0)
    if status or not content:
        raise OperatorError(content.decode(errors="replace") or "the command's process exited without output")
    return msgspec.msgpack.decode(content, type=str)
