"""A script's end of the socket to the process that has its dataset and its ledger.

That is the trainer or the command that has started the script. A script that runs alone starts such a process itself.
"""

import atexit
import functools
import importlib.util
import os
import secrets
import socket
import subprocess
import sys
import threading
from pathlib import Path
from typing import TypeVar

import msgspec

import appliance
from appliance.common.errors import OperatorError, PrivacyError
from appliance.site.channel_messages import Answer, Question, Refusal, Request, receive_reply, send
from appliance.system.private_process import CHANNEL_VARIABLE, is_private_process

_SERVER_MODULE = "appliance.trainer.units.alone"
_NOT_INHERITED = (
    "a script that gets its site's records must run in the process that p2pfl-node trainer, check or simulate has "
    "started; don't start it yourself, or through a launcher"
)

_Expected = TypeVar("_Expected", bound=Answer)
_lock = threading.Lock()


def require_channel() -> None:
    """Raise OperatorError unless this process has the socket."""
    _connect().close()


def ask(question: Question, expected: type[_Expected]) -> _Expected:
    """Wait for the answer. The wait ends at the latest when the other process closes the socket or exits.

    Raises:
        PrivacyError: the budget is spent.
        OperatorError: the dataset or the ledger is unusable or unreachable.
    """
    answer = _exchange(Request(id=secrets.token_hex(8), question=question))
    if isinstance(answer, Refusal) and answer.why == "privacy":
        raise PrivacyError(answer.reason)
    if isinstance(answer, Refusal):
        raise OperatorError(answer.reason)

    assert isinstance(answer, expected)  # noqa: S101 - otherwise a bug
    return answer


def _exchange(request: Request) -> Answer:
    try:
        with _lock, _connect() as channel:
            send(channel, request)
            while True:
                reply = receive_reply(channel)
                if reply.id == request.id:
                    return reply.answer
    except (OSError, msgspec.MsgspecError) as error:
        raise OperatorError(
            f"the process with the site's dataset and ledger does not respond ({error})", remedy="see its log"
        ) from None


def _connect() -> socket.socket:
    if CHANNEL_VARIABLE not in os.environ and not is_private_process():
        return _start_own_server().dup()  # with the timeout of the original

    descriptor, _, inode = os.environ.get(CHANNEL_VARIABLE, "").partition(":")
    try:
        is_inherited = os.fstat(int(descriptor)).st_ino == int(inode)
    except (OSError, ValueError):
        is_inherited = False
    if not is_inherited:
        raise OperatorError(_NOT_INHERITED)

    channel = socket.socket(fileno=os.dup(int(descriptor)))
    channel.settimeout(None)  # the script may have set a default, and the first reply can take minutes
    return channel


@functools.cache
def _start_own_server() -> socket.socket:
    """Return the socket to a child process, which serves the dataset that the environment declares."""
    if importlib.util.find_spec("appliance.trainer") is None:
        raise OperatorError("the standalone client can't read a dataset", remedy="install the whole package")

    own_end, server_end = socket.socketpair()
    for end in (own_end, server_end):
        end.settimeout(None)

    search_path = [os.environ.get("PYTHONPATH"), str(Path(appliance.__file__).parents[1])]
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join(filter(None, search_path))}
    with server_end:
        process = subprocess.Popen(  # noqa: S603 - this package's own module
            [sys.executable, "-P", "-m", _SERVER_MODULE],
            stdin=server_end.fileno(),
            env=environment,
            start_new_session=True,  # so that Ctrl-C prints only the script's traceback
        )
    atexit.register(_stop_server, process, own_end, os.getpid())
    return own_end


def _stop_server(process: subprocess.Popen[bytes], channel: socket.socket, owner: int) -> None:
    if os.getpid() == owner:  # not a forked child
        channel.close()
        process.kill()
        process.wait()
