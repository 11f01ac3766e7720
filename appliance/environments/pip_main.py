"""Runs pip in a site's interpreter, so that it builds nothing and follows no package's URL. It needs no other module.

python -I pip_main.py describe | PIP_LOCATION PIP_ARGUMENT...
"""

import importlib
import importlib.machinery
import importlib.metadata
import json
import os
import runpy
import site
import sys
import sysconfig
import threading
from typing import Any

_PROCESS_EVENTS = ("subprocess.Popen", "os.exec", "os.posix_spawn", "os.system", "os.fork")


def _describe() -> None:
    """Print the fields of ``pip_process.Interpreter``."""
    versions: dict[str, str] = {}
    libraries = set()
    for distribution in importlib.metadata.distributions():
        name = distribution.name
        if name:
            versions.setdefault(name, distribution.version)
            libraries.add(str(distribution.locate_file("")))

    description = {
        "executable": os.path.realpath(sys.executable),
        "version": list(sys.version_info[:2]),
        "site_directories": [directory for directory in site.getsitepackages() if os.path.isdir(directory)],
        "libraries": sorted(filter(os.path.isdir, libraries)),
        "versions": versions,
        "venv_libraries": sysconfig.get_path("purelib", "venv", vars={"base": "/"}).lstrip("/"),
    }
    sys.stdout.write(f"\n{json.dumps(description)}")


class _PipFinder:
    """Finds pip in a directory or a wheel. On ``sys.path``, its neighbours would count as the site's packages."""

    def __init__(self, location: str) -> None:
        self._location = location

    def find_spec(self, name: str, *_: object) -> importlib.machinery.ModuleSpec | None:
        if name != "pip":
            return None
        spec = importlib.machinery.PathFinder.find_spec(name, [self._location])
        if spec is None:  # otherwise the interpreter's own pip would run
            sys.exit(f"pip can't be read in {self._location}")
        return spec


def _forbid_processes(event: str, _: tuple[object, ...]) -> None:
    """pip needs another process for each build and each checkout."""
    if event in _PROCESS_EVENTS:
        raise PermissionError("only wheels are installed, so pip may start no program")


def _forbid_urls() -> None:
    """Despite --only-binary and --no-index, pip fetches a wheel's ``Requires-Dist: NAME @ URL``. No option stops it."""
    requirement_class = importlib.import_module("pip._internal.req.req_install").InstallRequirement
    error_class = importlib.import_module("pip._internal.exceptions").InstallationError
    initialize = requirement_class.__init__

    def initialize_without_url(self: object, req: Any, *arguments: object, **keywords: object) -> None:
        if req is None:
            raise error_class("a requirement names a file, and no package")
        if req.url:
            raise error_class(f"a package requires {req.name} from a URL, which is never fetched")
        initialize(self, req, *arguments, **keywords)

    requirement_class.__init__ = initialize_without_url


def _exit_with_command() -> None:
    os.read(0, 1)  # the command never writes, so this returns when it has ended
    os._exit(1)


def main() -> None:
    if sys.argv[1:] == ["describe"]:
        _describe()
        return

    threading.Thread(target=_exit_with_command, daemon=True).start()
    sys.meta_path.insert(0, _PipFinder(sys.argv.pop(1)))
    sys.addaudithook(_forbid_processes)
    importlib.import_module("pip._internal.commands.install")  # pip's modules need this order of imports
    _forbid_urls()
    runpy.run_module("pip", run_name="__main__", alter_sys=True)


if __name__ == "__main__":
    main()
