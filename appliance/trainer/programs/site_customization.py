"""The ``sitecustomize`` of a program. Python runs it first, also in the workers of torchrun and multiprocessing.

A program may start any other Python too, so this file must be valid for older versions.
"""

import faulthandler
import importlib.machinery
import importlib.util
import os
import signal
import sys

STACK_SIGNAL = signal.SIGRTMIN + 1
"""Makes a process print the stacks of its threads. A forked worker inherits the handler."""
SHARED_FILES_VARIABLE = "P2PFL_SHARED_FILES"
"""Identifies the pinned files that a program must copy before it writes to them."""
WRITE_LOG_VARIABLE = "P2PFL_WRITE_LOG"
"""Names the dataset's files, and the log in which a program notes its writes to them."""


def _run_hidden_module() -> None:
    """Run the interpreter's own ``sitecustomize``, if it has one."""
    other_directories = [directory for directory in sys.path if directory != os.path.dirname(__file__)]
    spec = importlib.machinery.PathFinder.find_spec("sitecustomize", other_directories)
    if spec is not None and spec.loader is not None:
        module = importlib.util.module_from_spec(spec)
        sys.modules["sitecustomize"] = module
        spec.loader.exec_module(module)


if __name__ == "sitecustomize":
    faulthandler.register(STACK_SIGNAL, file=2, all_threads=True)
    if tuple(sys.version_info) >= (3, 11):
        from appliance.trainer.vision import declare_operators

        declare_operators()
        if os.environ.get(SHARED_FILES_VARIABLE):
            from appliance.trainer.programs.copy_on_write import install_hooks

            install_hooks(os.environ[SHARED_FILES_VARIABLE])
        if os.environ.get(WRITE_LOG_VARIABLE):
            from appliance.trainer.programs import write_log

            write_log.install_hooks(os.environ[WRITE_LOG_VARIABLE])
        if os.environ.get("P2PFL_SEED"):
            from appliance.system.study_seed import apply_study_seed

            apply_study_seed()
    _run_hidden_module()
