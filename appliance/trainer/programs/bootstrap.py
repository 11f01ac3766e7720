"""The first code in a program's process. It needs only the standard library.

python -m appliance.trainer.programs.bootstrap SCRIPT|MODULE [ARGUMENT...]
"""

import builtins
import json
import os
import random
import runpy
import sys
import threading
import traceback
from importlib.machinery import SourceFileLoader
from pathlib import Path
from types import ModuleType
from typing import NoReturn, TypedDict

from appliance.common.errors import OperatorError
from appliance.system.private_process import is_private_process, record_optimizer_steps
from appliance.trainer.programs.descendants import exit_with_parent, fork_under_subreaper
from appliance.trainer.programs.failures import Failure, locate_failure
from appliance.trainer.programs.links import create_links
from appliance.trainer.programs.module_names import describe_shadowed_modules

SETUP_VARIABLE = "P2PFL_PROGRAM"
CLEANUP_TIMEOUT_S = 10.0
"""The time for a failed script's threads and exit handlers. The failure is reported only once the process has ended."""


class Setup(TypedDict):
    """What the trainer tells a program's processes.

    Attributes:
        code: the directory with the bundle's files.
        scratch: a directory that is removed when the program ends.
        python: the site's interpreter.
        node_config: the ``node_config`` of a ClientApp's context.
        links: the dataset's links, which each process gets in its working directory.
    """

    code: str
    scratch: str
    python: str
    node_config: dict[str, str | int | float | bool]
    links: dict[str, str]


def read_setup() -> Setup:
    setup: Setup = json.loads(os.environ[SETUP_VARIABLE])
    return setup


def command(python: str, *arguments: object) -> list[str]:
    """Return the command that runs a script of the bundle, or a module of this package."""
    return [python, "-P", "-m", "appliance.trainer.programs.bootstrap", *map(str, arguments)]


def failure_path(scratch: str | Path) -> Path:
    return Path(scratch, "failure.json")


def own_model_path(scratch: Path) -> Path:
    """Return the file in which a script leaves the site's own model."""
    return scratch / "own.safetensors"


def restartable_marker(scratch: Path) -> Path:
    """Return a file that a script creates if a restart between rounds loses nothing."""
    return scratch / "restartable"


def wait_marker(scratch: Path) -> Path:
    """Return a file that exists while this package's own code waits on purpose, in a program's process."""
    return scratch / "waits"


def start_up_marker(scratch: Path) -> Path:
    """Return a file that exists while a ClientApp is imported, which happens again for each message."""
    return scratch / "starts"


def exit_now(status: int) -> NoReturn:
    """Exit from any thread. Flower's threads would swallow an exception, and a script's threads might never end."""
    sys.stdout.flush()
    sys.stderr.flush()
    os._exit(status)


def fail(cause: BaseException | str) -> NoReturn:
    """Record why the program ends, and exit."""
    _record_failure(cause)
    exit_now(1)


def _record_failure(cause: BaseException | str) -> None:
    setup = read_setup()
    if isinstance(cause, str):
        failure = Failure(text=cause)
    else:
        text = _format_traceback(cause, setup["code"])
        sys.stderr.write(text)
        failure = locate_failure(cause, Path(setup["code"]))._replace(traceback=text)

    failure_path(setup["scratch"]).write_text(json.dumps(failure))


def _format_traceback(error: BaseException, code: str) -> str:
    """Format an exception without the frames that have started the program, and with paths relative to ``code``."""
    frames = error.__traceback__
    while frames is not None and frames.tb_frame.f_code.co_filename == __file__:
        frames = frames.tb_next
    report = traceback.TracebackException(type(error), error, frames)
    if isinstance(error, OperatorError):  # it names its cause, so only the script's own frames help
        while len(report.stack) > 1 and not report.stack[-1].filename.startswith(code):
            report.stack.pop()
    text = "".join(report.format())
    return text.replace(f"{code}/", "")


def _run_script(name: str) -> None:
    code = Path(read_setup()["code"])
    script = code / name
    sys.path.insert(0, str(code))
    if script.parent != code:
        sys.path.insert(0, str(script.parent))

    if problem := describe_shadowed_modules(code, script=script):
        fail(problem)

    if is_private_process():
        record_optimizer_steps()

    pid = os.getpid()
    try:
        _execute_as_main(script)
    except BaseException as error:  # a bundle's code may raise anything
        is_success = isinstance(error, SystemExit) and not error.code
        is_forked = os.getpid() != pid
        if is_success or is_forked:
            raise
        _record_failure(error)

        # A normal exit runs the exit handlers, and flushes the files that are still open.
        timer = threading.Timer(CLEANUP_TIMEOUT_S, exit_now, args=(1,))
        timer.daemon = True
        timer.start()
        sys.exit(1)


def _execute_as_main(script: Path) -> None:
    """Unlike with ``runpy``, the script stays ``__main__`` for the threads and exit handlers that outlast its end."""
    path = str(script)
    module = ModuleType("__main__")
    module.__file__ = path
    module.__loader__ = SourceFileLoader("__main__", path)
    vars(module).update(__builtins__=builtins, __cached__=None)
    sys.modules["__main__"] = module
    sys.argv[0] = path

    code = compile(script.read_bytes(), path, "exec", dont_inherit=True)
    exec(code, vars(module))  # noqa: S102 - approved code


def _run_module(name: str) -> None:
    try:
        runpy.run_module(name, run_name="__main__")
    except SystemExit as error:
        if error.code:
            fail(error)
    except BaseException as error:  # a bundle's code may raise anything
        fail(error)


def main() -> None:
    if os.getpgrp() == os.getpid():  # the first process of a program
        state = random.getstate()  # a fork would replace the study's seed
        fork_under_subreaper()
        random.setstate(state)
    else:
        exit_with_parent(os.getppid())

    try:
        create_links(Path.cwd(), read_setup()["links"])
    except OperatorError as error:
        fail(str(error))

    del sys.argv[0]  # the script or module sees itself as the command
    if sys.argv[0].endswith(".py"):
        _run_script(sys.argv[0])
    else:
        _run_module(sys.argv[0])


if __name__ == "__main__":
    main()
