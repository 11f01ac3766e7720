"""Verifies that this site has the code, files and packages that a study pins. Code and files are compared by hash.

No task code runs here: modules are located but not imported.
"""

import hashlib
import importlib.metadata
import importlib.util
import sys
from collections.abc import Iterable
from pathlib import Path

from appliance.common.errors import OperatorError
from appliance.common.ids import Digest
from appliance.common.settings import TaskSettings

GROUP = "p2pfl_node.tasks"
"""The entry point group under which installed packages register tasks."""
BUILT_IN = {
    "ann": "appliance.trainer.image_tasks:ann",
    "cnn": "appliance.trainer.image_tasks:cnn",
    "tabular": "appliance.trainer.tabular.task:tabular",
}


def place_of(name: str) -> str:
    """Return a task's factory as ``module:attribute``. Raises OperatorError if there is no such task."""
    if name in BUILT_IN or ":" in name:
        return BUILT_IN.get(name, name)
    for found in importlib.metadata.entry_points(group=GROUP, name=name):
        return found.value
    known = sorted({*BUILT_IN, *importlib.metadata.entry_points(group=GROUP).names})
    raise OperatorError(f"task.name: there is no task {name}; use one of {', '.join(known)}, or MODULE:FACTORY")


def code_digest(name: str, folder: Path | None) -> Digest | None:
    """Return the SHA-256 of the source of a task's module, or of its whole package; None for a built-in task.

    Args:
        code_dir: the directory of modules that are not installed (``studies.code``); searched last.

    Raises:
        OperatorError: the module is not on this machine.
    """
    if name in BUILT_IN:
        return None
    top = place_of(name).partition(":")[0].partition(".")[0]
    root = _source(top, folder)
    files = sorted(root.parent.rglob("*.py")) if root.name == "__init__.py" else [root]
    content = hashlib.sha256()
    for file in files:
        inner = hashlib.sha256(file.read_bytes()).hexdigest()
        content.update(f"{inner}  {file.relative_to(root.parent).as_posix()}\n".encode())
    return f"sha256:{content.hexdigest()}"


def _source(module: str, folder: Path | None) -> Path:
    if folder is not None and str(folder) not in sys.path:
        sys.path.append(str(folder))  # last, so that it can't shadow installed modules
    try:
        found = importlib.util.find_spec(module)
    except (ImportError, ValueError):
        found = None
    if found is None or found.origin is None or not found.origin.endswith(".py"):
        where = (
            f"it is neither installed nor in {folder}" if folder else "it is not installed, and studies.code is not set"
        )
        raise OperatorError(f"task.name: the module {module} is not on this machine: {where}")
    return Path(found.origin)


def differences(task: TaskSettings, folder: Path | None) -> list[str]:
    """Return one message for each of the study's requirements that this site does not meet."""
    try:
        here = code_digest(task.name, folder)
    except OperatorError as error:
        return [str(error)]
    found = []
    if here is not None and task.code is None:
        found.append(f'task.code is missing: a study must pin the code that it runs. Add to [task]: code = "{here}"')
    elif here != task.code:
        found.append(
            f"task.code: the study needs {task.code}, but the code of {task.name} here is {here or 'built in'}"
        )
    return [*found, *_packages(task.packages.items()), *_files(task.files.items(), folder)]


def _packages(wanted: Iterable[tuple[str, str]]) -> Iterable[str]:
    for package, version in wanted:
        try:
            here = importlib.metadata.version(package)
        except importlib.metadata.PackageNotFoundError:
            here = "not installed"
        if here.partition("+")[0] != version:
            yield f"task.packages: the study needs {package} {version}, but here it is {here}"


def _files(wanted: Iterable[tuple[str, Digest]], folder: Path | None) -> Iterable[str]:
    for name, digest in wanted:
        if folder is None:
            yield f"task.files: the study needs {name}, but its directory, studies.code, is not set in node.toml"
            continue
        path = folder / name
        try:
            with path.open("rb") as file:
                here = f"sha256:{hashlib.file_digest(file, 'sha256').hexdigest()}"
        except OSError as error:
            yield f"task.files: {path} can't be read ({error.strerror})"
            continue
        if here != digest:
            yield f"task.files: the study needs {name} with {digest}, but {path} has {here}"


def require(task: TaskSettings, folder: Path | None) -> None:
    """Raise OperatorError unless this site has exactly the code, files and packages that the study pins."""
    found = differences(task, folder)
    if found:
        raise OperatorError("; ".join(found))
