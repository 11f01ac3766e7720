"""Verifies that this site has the code, files and packages that a study pins. Code and files are compared by hash.

No task code runs here: modules are located but not imported.
"""

import contextlib
import hashlib
import importlib.metadata
import importlib.util
import os
import sys
from collections.abc import Iterator, Mapping
from pathlib import Path

from appliance.common.errors import OperatorError
from appliance.common.ids import Digest, compute_digest
from appliance.config.bundle_files import read_bundle
from appliance.config.task_types.registry import task_type
from appliance.protocol.settings import IMAGE_TASK, SCRIPT_TASK, STATISTICS_TASK, TaskSettings
from appliance.trainer.loading.pinned_source import pin_sources
from appliance.trainer.programs.module_names import (
    describe_shadowed_modules,
    find_imports,
    find_module_path,
    is_shadowed,
)
from appliance.trainer.programs.probe import find_package_mismatches

ENTRY_POINT_GROUP = "p2pfl_node.tasks"
"""The entry point group under which installed packages register tasks."""
BUILT_IN = {
    "ann": "appliance.trainer.image_tasks:ann",
    "cnn": "appliance.trainer.image_tasks:cnn",
    "tabular": "appliance.trainer.tabular.task:tabular",
    IMAGE_TASK: "appliance.trainer.images.task:ImageClassification",
}


class CodeMismatchError(OperatorError):
    """This site's code is not the one that ``task.code`` pins."""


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
        f'analysis is {STATISTICS_TASK}, with kind = "analysis"'
    )


def code_digest(name: str, code_dir: Path | None) -> Digest | None:
    """Return the SHA-256 of the source of a task's module, or of its whole package; None for a built-in task.

    Args:
        code_dir: the directory of modules that are not installed (``studies.code``); searched last.

    Raises:
        OperatorError: the module is not on this machine, or can't be read.
    """
    return None if name in BUILT_IN else _hash_sources(*_read_sources(name, code_dir))


def _top_module(name: str) -> str:
    return resolve_factory(name).partition(":")[0].partition(".")[0]


def _read_sources(name: str, code_dir: Path | None) -> tuple[Path, dict[Path, bytes]]:
    """Return the directory of a task's module or package, and its source files."""
    try:
        root = _find_source(_top_module(name), code_dir)
        if root.name == "__init__.py":
            list(os.walk(root.parent, onerror=_raise_if_importable))  # rglob skips unreadable directories in silence
        files = sorted(root.parent.rglob("*.py")) if root.name == "__init__.py" else [root]
        return root.parent, {file: file.read_bytes() for file in files}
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


def _hash_sources(root: Path, sources: Mapping[Path, bytes]) -> Digest:
    hasher = hashlib.sha256()
    for file, content in sources.items():
        hasher.update(f"{hashlib.sha256(content).hexdigest()}  {file.relative_to(root).as_posix()}\n".encode())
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
            f'task.name: {task.name} trains a model; remove task.kind, or use the analysis "{STATISTICS_TASK}"'
        )
        return
    if not task_type(task).runs_program and not task.bundle:  # only the script can verify its code
        try:
            actual = code_digest(task.name, code_dir) if task_type(task).imports_code else None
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
    if not task_type(task).runs_bundled_program:  # that has the site's own interpreter
        yield from map(OperatorError, find_package_mismatches(task.packages))
    yield from map(OperatorError, find_file_mismatches(task, code_dir))


def find_file_mismatches(task: TaskSettings, code_dir: Path | None) -> Iterator[str]:
    for name, digest in task.files.items():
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
    """Raise OperatorError unless this site has exactly the code, files and packages that the study pins.

    Importing the task then runs the code that was verified. For a bundle, ``code_dir`` is where it was unpacked.
    """
    if errors := [*_find_errors(task, code_dir)]:
        raise type(errors[0])("; ".join(map(str, errors)))
    if task.bundle:
        _add_bundle_to_path(task, code_dir)
    elif task.code and not task_type(task).runs_program:
        root, sources = _read_sources(task.name, code_dir)
        if _hash_sources(root, sources) != task.code:
            raise CodeMismatchError(f"task.code: the code of {task.name} has just changed")
        if code_dir is not None:
            helpers = [code_dir / name for name in task.files if name.endswith(".py")]
            imports = find_imports([*sources, *helpers])
            _require_pinned_helpers(task, imports)
            if root.is_relative_to(code_dir.absolute()):  # an installed task expects installed modules
                _require_unshadowed_helpers(code_dir, imports)
        pin_sources(_top_module(task.name), sources)


def _require_unshadowed_helpers(code_dir: Path, imports: set[str]) -> None:
    for path in sorted(code_dir.iterdir()):
        if os.access(path, os.R_OK) and is_shadowed(path, code_dir, imports):
            raise OperatorError(f"task.code: Python would import another module instead of {path}; rename that file")


def _require_pinned_helpers(task: TaskSettings, imports: set[str]) -> None:
    """Raise OperatorError if an installed module takes precedence over one that ``task.files`` pins."""
    imported = {module.partition(".")[0] for module in imports}
    for name, digest in task.files.items():
        module = name.removesuffix("/__init__.py").removesuffix(".py")
        if module in (name, "__main__") or module not in imported:
            continue

        path = find_module_path(module)
        if path is not None and path.is_dir():
            path /= "__init__.py"
        if path is None or not path.is_file() or compute_digest(path.read_bytes()) != digest:
            raise OperatorError(f"task.files: Python would import another module instead of {name}; rename that file")


def _add_bundle_to_path(task: TaskSettings, folder: Path | None) -> None:
    if folder is None:
        raise OperatorError("task.bundle: the study's code was not unpacked")
    task_type(task).validate_bundle(read_bundle(folder, task.bundle or ""))
    if str(folder) not in sys.path:
        sys.path.insert(0, str(folder))
    if problem := describe_shadowed_modules(folder, entries=[task.name.partition(":")[0]]):
        raise OperatorError(problem)
