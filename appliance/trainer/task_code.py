"""Verifies that this site has the code, files and packages that a study pins. Code and files are compared by hash.

No task code runs here: modules are located but not imported.
"""

import contextlib
import hashlib
import importlib.metadata
import importlib.util
import os
import sys
from collections.abc import Iterable, Iterator
from pathlib import Path

from appliance.common.errors import OperatorError
from appliance.common.ids import Digest
from appliance.protocol.settings import IMAGE_TASK, SCRIPT_TASK, TaskSettings

ENTRY_POINT_GROUP = "p2pfl_node.tasks"
"""The entry point group under which installed packages register tasks."""
BUILT_IN = {
    "ann": "appliance.trainer.image_tasks:ann",
    "cnn": "appliance.trainer.image_tasks:cnn",
    "tabular": "appliance.trainer.tabular.task:tabular",
    IMAGE_TASK: "appliance.trainer.images.task:ImageClassification",
}
STATISTICS = "statistics"


class CodeMismatchError(OperatorError):
    """This site's code is not the one that ``task.code`` pins."""


def is_statistics(task: TaskSettings) -> bool:
    """Return whether a task is the built-in analysis. An installed training task may have the same name."""
    return task.kind == "analysis" and task.name == STATISTICS


def resolve_factory(name: str) -> str:
    """Return a task's factory as ``module:attribute``. Raises OperatorError if there is no such task."""
    if name == SCRIPT_TASK:
        raise OperatorError(
            "task.name: this study needs your own training script; run it, and the node with --no-trainer"
        )
    if name in BUILT_IN or ":" in name:
        return BUILT_IN.get(name, name)
    for entry_point in importlib.metadata.entry_points(group=ENTRY_POINT_GROUP, name=name):
        return entry_point.value
    available = sorted({*BUILT_IN, *importlib.metadata.entry_points(group=ENTRY_POINT_GROUP).names})
    raise OperatorError(
        f"task.name: there is no task {name}; use one of {', '.join(available)}, or MODULE:FACTORY; the built-in "
        f'analysis is {STATISTICS}, with kind = "analysis"'
    )


def code_digest(name: str, code_dir: Path | None) -> Digest | None:
    """Return the SHA-256 of the source of a task's module, or of its whole package; None for a built-in task.

    Args:
        code_dir: the directory of modules that are not installed (``studies.code``); searched last.

    Raises:
        OperatorError: the module is not on this machine, or can't be read.
    """
    if name in BUILT_IN:
        return None
    top_module = resolve_factory(name).partition(":")[0].partition(".")[0]
    try:
        return _hash_source(_find_source(top_module, code_dir))
    except PermissionError as error:
        importlib.invalidate_caches()  # a change of permissions does not refresh the cached directory listing
        raise OperatorError(
            f"task.name: the trainer's user may not read {error.filename}; give it read access, and search access to "
            "the directories above (umask 077 grants neither)"
        ) from None


def _raise_if_importable(error: OSError) -> None:
    name = Path(error.filename).name
    if isinstance(error, PermissionError) and name.isidentifier() and name != "__pycache__":
        raise error


def _hash_source(root: Path) -> Digest:
    if root.name == "__init__.py":
        list(os.walk(root.parent, onerror=_raise_if_importable))  # rglob skips unreadable directories in silence
    files = sorted(root.parent.rglob("*.py")) if root.name == "__init__.py" else [root]
    hasher = hashlib.sha256()
    for file in files:
        file_hash = hashlib.sha256(file.read_bytes()).hexdigest()
        hasher.update(f"{file_hash}  {file.relative_to(root.parent).as_posix()}\n".encode())
    return f"sha256:{hasher.hexdigest()}"


def _find_source(module: str, code_dir: Path | None) -> Path:
    if code_dir is not None and str(code_dir) not in sys.path:
        sys.path.append(str(code_dir))  # last, so that it can't shadow installed modules
    try:
        spec = importlib.util.find_spec(module)
    except (ImportError, ValueError):
        spec = None
    if spec is None or spec.origin is None or not spec.origin.endswith(".py"):
        # The import system treats a directory that it may not read as empty.
        for directory in (code_dir, code_dir / module) if code_dir else ():
            with contextlib.suppress(FileNotFoundError, NotADirectoryError):
                next(directory.iterdir(), directory).stat()
        reason = (
            f"it is neither installed nor in {code_dir}"
            if code_dir
            else "it is not installed, and studies.code is not set"
        )
        raise OperatorError(f"task.name: the module {module} is not on this machine: {reason}")
    return Path(spec.origin)


def find_mismatches(task: TaskSettings, code_dir: Path | None) -> list[str]:
    """Return one message for each of the study's requirements that this site does not meet."""
    return [*map(str, _find_errors(task, code_dir))]


def _find_errors(task: TaskSettings, code_dir: Path | None) -> Iterator[OperatorError]:
    if task.kind == "analysis" and task.name in {*BUILT_IN, SCRIPT_TASK}:
        yield OperatorError(
            f'task.name: {task.name} trains a model; remove task.kind, or use the analysis "{STATISTICS}"'
        )
        return
    if task.name != SCRIPT_TASK:  # only the script can verify its code
        try:
            actual = None if is_statistics(task) else code_digest(task.name, code_dir)
        except OperatorError as error:
            yield error
            return
        if actual is not None and task.code is None:
            yield CodeMismatchError(
                f'task.code is missing: a study must pin the code that it runs. Add to [task]: code = "{actual}"'
            )
        elif actual != task.code:
            yield CodeMismatchError(
                f"task.code: the study needs {task.code}, but the code of {task.name} here is {actual or 'built in'}"
            )
    yield from map(OperatorError, _package_mismatches(task.packages.items()))
    yield from map(OperatorError, _file_mismatches(task.files.items(), code_dir))


def _package_mismatches(required: Iterable[tuple[str, str]]) -> Iterable[str]:
    for package, version in required:
        try:
            actual = importlib.metadata.version(package)
        except importlib.metadata.PackageNotFoundError:
            actual = "not installed"
        if actual.partition("+")[0] != version:
            yield f"task.packages: the study needs {package} {version}, but here it is {actual}"


def _file_mismatches(required: Iterable[tuple[str, Digest]], code_dir: Path | None) -> Iterable[str]:
    for name, digest in required:
        if code_dir is None:
            yield f"task.files: the study needs {name}, but its directory, studies.code, is not set in node.toml"
            continue
        path = code_dir / name
        try:
            with path.open("rb") as file:
                actual = f"sha256:{hashlib.file_digest(file, 'sha256').hexdigest()}"
        except OSError as error:
            yield f"task.files: {path} can't be read ({error.strerror})"
            continue
        if actual != digest:
            yield f"task.files: the study needs {name} with {digest}, but {path} has {actual}"


def verify_requirements(task: TaskSettings, code_dir: Path | None) -> None:
    """Raise OperatorError unless this site has exactly the code, files and packages that the study pins."""
    if errors := [*_find_errors(task, code_dir)]:
        raise type(errors[0])("; ".join(map(str, errors)))
