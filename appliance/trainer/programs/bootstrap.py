"""The first code in a program's process. It needs only the standard library.

python -m appliance.trainer.programs.bootstrap SCRIPT|MODULE [ARGUMENT...]
"""

import contextlib
import ctypes
import json
import os
import runpy
import signal
import sys
import time
import traceback
from pathlib import Path
from typing import Any, NoReturn, TypedDict

from appliance.trainer.programs.failures import Failure, locate_failure

SETUP_VARIABLE = "P2PFL_PROGRAM"
_WATCH_INTERVAL_S = 0.25
_PR_SET_PDEATHSIG = 1  # prctl(2)


class Setup(TypedDict):
    """What the trainer tells a program's processes.

    Attributes:
        code: the directory with the bundle's files.
        scratch: a directory that is removed when the program ends.
        python: the site's interpreter.
    """

    code: str
    scratch: str
    python: str
    node_config: dict[str, Any]


def read_setup() -> Setup:
    setup: Setup = json.loads(os.environ[SETUP_VARIABLE])
    return setup


def command(python: str, *arguments: object) -> list[str]:
    """Return the command that runs a script of the bundle, or a module of this package."""
    return [python, "-P", "-m", "appliance.trainer.programs.bootstrap", *map(str, arguments)]


def failure_path(scratch: str | Path) -> Path:
    return Path(scratch, "failure.json")


def exit_now(status: int) -> NoReturn:
    """Exit from any thread. Flower's threads would swallow an exception, and a script's might never end."""
    sys.stdout.flush()
    sys.stderr.flush()
    os._exit(status)


def fail(cause: BaseException | str) -> NoReturn:
    """Record why the program ends, and exit."""
    setup = read_setup()
    if not isinstance(cause, str):
        traceback.print_exception(cause)
    failure = Failure(cause) if isinstance(cause, str) else locate_failure(cause, Path(setup["code"]))
    failure_path(setup["scratch"]).write_text(json.dumps(failure))
    exit_now(1)


def _end_with_trainer() -> None:
    """Have the kernel kill this process with its parent, and a watcher kill the rest of its process group then."""
    ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
    if os.getpgrp() != (leader := os.getpid()):
        return
    if child := os.fork():
        os.waitpid(child, 0)
        return
    if not os.fork():  # not a child of the program, which may wait for all of its own
        signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
        with contextlib.suppress(OSError):
            while Path(f"/proc/{leader}/stat").read_bytes().rpartition(b")")[2].split()[0] != b"Z":
                time.sleep(_WATCH_INTERVAL_S)
        os.killpg(leader, signal.SIGKILL)
    os._exit(0)


def main() -> None:
    _end_with_trainer()
    del sys.argv[0]
    try:
        if sys.argv[0].endswith(".py"):
            code = Path(read_setup()["code"])
            sys.path[:0] = dict.fromkeys([str((code / sys.argv[0]).parent), str(code)])
            runpy.run_path(str(code / sys.argv[0]), run_name="__main__")
        else:
            runpy.run_module(sys.argv[0], run_name="__main__")
    except BaseException as error:  # a bundle's code may raise anything
        if not isinstance(error, SystemExit) or error.code:
            fail(error)


if __name__ == "__main__":
    main()
