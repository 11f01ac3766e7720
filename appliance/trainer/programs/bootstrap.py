"""The first code in a program's process. It needs only the standard library.

python -m appliance.trainer.programs.bootstrap SCRIPT|MODULE [ARGUMENT...]
"""

import json
import os
import runpy
import sys
import traceback
from pathlib import Path
from typing import NoReturn, TypedDict

from appliance.trainer.programs.descendants import exit_with_parent, fork_under_subreaper
from appliance.trainer.programs.failures import Failure, locate_failure
from appliance.trainer.programs.module_names import describe_shadowed_modules

SETUP_VARIABLE = "P2PFL_PROGRAM"


class Setup(TypedDict):
    """What the trainer tells a program's processes.

    Attributes:
        code: the directory with the bundle's files.
        scratch: a directory that is removed when the program ends.
        python: the site's interpreter.
        node_config: the ``node_config`` of a ClientApp's context.
    """

    code: str
    scratch: str
    python: str
    node_config: dict[str, str | int | float | bool]


def read_setup() -> Setup:
    setup: Setup = json.loads(os.environ[SETUP_VARIABLE])
    return setup


def command(python: str, *arguments: object) -> list[str]:
    """Return the command that runs a script of the bundle, or a module of this package."""
    return [python, "-P", "-m", "appliance.trainer.programs.bootstrap", *map(str, arguments)]


def failure_path(scratch: str | Path) -> Path:
    return Path(scratch, "failure.json")


def exit_now(status: int) -> NoReturn:
    """Exit from any thread. Flower's threads would swallow an exception, and a script's threads might never end."""
    sys.stdout.flush()
    sys.stderr.flush()
    os._exit(status)


def fail(cause: BaseException | str) -> NoReturn:
    """Record why the program ends, and exit."""
    setup = read_setup()
    if isinstance(cause, str):
        failure = Failure(text=cause)
    else:
        traceback.print_exception(cause)
        failure = locate_failure(cause, Path(setup["code"]))

    failure_path(setup["scratch"]).write_text(json.dumps(failure))
    exit_now(1)


def _run_script(name: str) -> None:
    code = Path(read_setup()["code"])
    script = code / name
    sys.path.insert(0, str(code))
    if script.parent != code:
        sys.path.insert(0, str(script.parent))

    if problem := describe_shadowed_modules(code, script=script):
        fail(problem)
    runpy.run_path(str(script), run_name="__main__")


def main() -> None:
    if os.getpgrp() == os.getpid():  # the first process of a program
        fork_under_subreaper()
    else:
        exit_with_parent(os.getppid())

    del sys.argv[0]  # the script or module sees itself as the command
    try:
        if sys.argv[0].endswith(".py"):
            _run_script(sys.argv[0])
        else:
            runpy.run_module(sys.argv[0], run_name="__main__")
    except SystemExit as error:
        if error.code:
            fail(error)
    except BaseException as error:  # a bundle's code may raise anything
        fail(error)


if __name__ == "__main__":
    main()
