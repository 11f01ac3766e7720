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

from appliance.common.errors import MissingPackageError, OperatorError, PinnedFilesError, prepare_command
from appliance.common.ids import Digest, compute_digest
from appliance.protocol.settings import IMAGE_TASK, SCRIPT_TASK, STATISTICS_TASK, TaskSettings
from appliance.study_setup.bundle_files import read_bundle
from appliance.study_setup.prepared_weights import can_prepare_weights
from appliance.task_types.registry import task_type
from appliance.trainer.loading.pinned_source import pin_sources
from appliance.trainer.programs.module_names import (
    describe_shadowed_modules,
    find_imports,
    find_module_path,
    is_shadowed,
)
from appliance.trainer.programs.probe import installed_version
from appliance.trainer.programs.versions import find_package_mismatches

ENTRY_POINT_GROUP = "p2pfl_node.tasks"
"""The entry point group under which installed packages register tasks."""
BUILT_IN = {
    "ann": "appliance.trainer.image_tasks:ann",
    "cnn": "appliance.trainer.image_tasks:cnn",
    "tabular": "appliance.trainer.tabular.task:tabular",
    IMAGE_TASK: "appliance.trainer.images.task:ImageClassification",
}
_MAX_SHOWN_FILES = 3


class CodeMismatchError(OperatorError):
    """This site's code is not the one that ``task.code`` pins."""


def resolve_factory(name: str) -> str:
    """Return a task's factory as ``module:attribute``. Raises OperatorError if there is no such task."""
    if name == SCRIPT_TASK:
        raise OperatorError(
            "task.name: this study needs your own training script", remedy="run it, and the node with --no-trainer"
        )
    if name in BUILT_IN:
        return BUILT_IN[name]
    if ":" in name:
        return name
    if registered := list(importlib.metadata.entry_points(group=ENTRY_POINT_GROUP, name=name)):
        return registered[0].value

    installed = importlib.metadata.entry_points(group=ENTRY_POINT_GROUP).names
    available = ", ".join(sorted({*BUILT_IN, *installed}))
    raise OperatorError(
        f"task.name: there is no task {name}",
        remedy=f"use one of {available}, or MODULE:FACTORY; the built-in analysis is {STATISTICS_TASK}, with kind = "
        '"analysis"',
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
    root, sources = _read_sources(name, code_dir)
    return _hash_sources(root, sources)


def _top_module(name: str) -> str:
    """Return the top-level module or package that contains a task's factory."""
    module, _, _ = resolve_factory(name).partition(":")
    top_module, _, _ = module.partition(".")
    return top_module


def _read_sources(name: str, code_dir: Path | None) -> tuple[Path, dict[Path, bytes]]:
    """Return the directory of a task's module or package, and the content of each source file."""
    try:
        source = _find_source(_top_module(name), code_dir)
        if source.name == "__init__.py":
            # Walk the package only for the errors: rglob skips unreadable directories in silence.
            list(os.walk(source.parent, onerror=_raise_if_importable))
            files = sorted(source.parent.rglob("*.py"))
        else:
            files = [source]
        return source.parent, {file: file.read_bytes() for file in files}
    except PermissionError as error:
        importlib.invalidate_caches()  # a change of permissions does not refresh the cached directory listing
        raise OperatorError(
            f"task.name: the trainer's user may not read {error.filename}",
            remedy="give it read access, and search access to the directories above (umask 077 grants neither)",
        ) from None


def _raise_if_importable(error: OSError) -> None:
    """Raise an error of ``os.walk`` if it denies access to a directory that could be a subpackage."""
    name = Path(error.filename).name
    is_importable = name.isidentifier() and name != "__pycache__"
    if isinstance(error, PermissionError) and is_importable:
        raise error


def _hash_sources(root: Path, sources: Mapping[Path, bytes]) -> Digest:
    hasher = hashlib.sha256()
    for file, content in sources.items():
        file_hash = hashlib.sha256(content).hexdigest()
        name = file.relative_to(root).as_posix()
        hasher.update(f"{file_hash}  {name}\n".encode())
    return f"sha256:{hasher.hexdigest()}"


def _find_source(module: str, code_dir: Path | None) -> Path:
    """Return a top-level module's source file. Raises OperatorError, or PermissionError for an unreadable directory."""
    if code_dir is not None and str(code_dir) not in sys.path:
        sys.path.append(str(code_dir))  # last, so that it can't shadow installed modules

    try:
        spec = importlib.util.find_spec(module)
    except (ImportError, ValueError):
        spec = None
    origin = spec.origin if spec else None
    if origin is not None and origin.endswith(".py"):
        return Path(origin)

    if code_dir is None:
        reason = "it is not installed, and studies.code is not set"
    else:
        # The import system treats a directory that it may not read as empty.
        _require_access(code_dir)
        _require_access(code_dir / module)
        reason = f"it is neither installed nor in {code_dir}"
    raise OperatorError(f"task.name: the module {module} is not on this machine: {reason}")


def _require_access(directory: Path) -> None:
    """Raise PermissionError if a directory exists, but may not be listed or searched."""
    with contextlib.suppress(FileNotFoundError, NotADirectoryError):
        first_entry = next(directory.iterdir(), directory)
        first_entry.stat()


def find_requirement_errors(task: TaskSettings, code_dir: Path | None) -> Iterator[OperatorError]:
    """Yield an error for each of the study's requirements that this site does not meet."""
    if task.kind == "analysis" and task.name in {*BUILT_IN, SCRIPT_TASK}:
        yield OperatorError(
            f"task.name: {task.name} trains a model",
            remedy=f'remove task.kind, or use the analysis "{STATISTICS_TASK}"',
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
            local_code = actual or "built in"
            yield CodeMismatchError(
                f"task.code: the study needs {task.code}, but the code of {task.name} here is {local_code}"
            )

    if not task_type(task).runs_bundled_program:  # a bundled program runs in the site's own interpreter
        versions = {name: installed_version(name) for name in task.packages}
        for mismatch in find_package_mismatches(task.packages, versions):
            yield MissingPackageError(mismatch)
    if files_error := find_files_error(task, code_dir):
        yield files_error


def require_pinned_files(task: TaskSettings, code_dir: Path | None) -> None:
    """Raise PinnedFilesError unless ``code_dir`` has exactly the files of ``task.files``."""
    if error := find_files_error(task, code_dir):
        raise error


def find_files_error(task: TaskSettings, code_dir: Path | None) -> PinnedFilesError | None:
    """Return an error about the files of ``task.files`` that ``code_dir`` lacks, or has with another digest."""
    if not task.files:
        return None
    if code_dir is None:
        error = PinnedFilesError(f"task.files: this site lacks {_format_files(list(task.files))}")
        return _with_files_remedy(error, task, "give node.toml a studies.code that has them")

    missing = []
    different = []
    unreadable = []
    for name, digest in task.files.items():
        path = code_dir / name
        try:
            with path.open("rb") as file:
                actual = "sha256:" + hashlib.file_digest(file, "sha256").hexdigest()
        except FileNotFoundError:
            missing.append(name)
            continue
        except OSError as os_error:
            unreadable.append(f"{path} can't be read ({os_error.strerror})")
            read_error = os_error
            continue
        if actual != digest:
            different.append(f"the study needs {name} with {digest}, but {path} has {actual}")

    problems = [*unreadable, *different]
    if missing:
        problems.append(f"{code_dir.absolute()} lacks {_format_files(missing)}")
    if not problems:
        return None

    error = PinnedFilesError("task.files: " + "; ".join(problems))
    if unreadable:
        error.__cause__ = read_error  # a command advises by its number and its path
    if missing or different:
        return _with_files_remedy(
            error, task, "get the files from the study's author, and copy them there under these names"
        )
    return error


def _with_files_remedy(error: PinnedFilesError, task: TaskSettings, manual_remedy: str) -> PinnedFilesError:
    if not can_prepare_weights(task):
        return error.with_remedy(manual_remedy)
    command = prepare_command("NAME", "--weights", "DIR")
    return error.with_remedy("get the files from the study's author, and install them", command)


def _format_files(names: list[str]) -> str:
    shown = ", ".join(names[:_MAX_SHOWN_FILES])
    if len(names) > _MAX_SHOWN_FILES:
        return f"{shown} and {len(names) - _MAX_SHOWN_FILES} more"
    return shown


def verify_requirements(task: TaskSettings, code_dir: Path | None) -> None:
    """Raise OperatorError unless this site has exactly the code, files and packages that the study pins.

    Importing the task then runs the code that was verified. For a bundle, ``code_dir`` is where it was unpacked.
    """
    if errors := list(find_requirement_errors(task, code_dir)):
        error_type = type(errors[0])
        raise error_type("; ".join(map(str, errors)))

    if task.bundle:
        _add_bundle_to_path(task, code_dir)
    elif task.code and not task_type(task).runs_program:
        _pin_code(task, code_dir)


def _pin_code(task: TaskSettings, code_dir: Path | None) -> None:
    """Make later imports use the sources that match ``task.code``. Raises OperatorError."""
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
    """Raise OperatorError if another module takes precedence over an imported module of ``code_dir``."""
    for path in sorted(code_dir.iterdir()):
        if os.access(path, os.R_OK) and is_shadowed(path, code_dir, imports):
            raise OperatorError(
                f"task.code: Python would import another module instead of {path}", remedy="rename that file"
            )


def _require_pinned_helpers(task: TaskSettings, imports: set[str]) -> None:
    """Raise OperatorError if an installed module takes precedence over one that ``task.files`` pins."""
    imported = {module.partition(".")[0] for module in imports}
    for name, digest in task.files.items():
        module = name.removesuffix("/__init__.py").removesuffix(".py")
        is_helper_module = name.endswith(".py") and module != "__main__"
        if not is_helper_module or module not in imported:
            continue
        if _module_digest(module) != digest:
            raise OperatorError(
                f"task.files: Python would import another module instead of {name}", remedy="rename that file"
            )


def _module_digest(module: str) -> Digest | None:
    """Return the digest of the file that importing a module would run; None if there is no such file."""
    path = find_module_path(module)
    if path is None:
        return None
    if path.is_dir():
        path /= "__init__.py"
    if not path.is_file():
        return None
    return compute_digest(path.read_bytes())


def _add_bundle_to_path(task: TaskSettings, folder: Path | None) -> None:
    if folder is None:
        raise OperatorError("task.bundle: the study's code was not unpacked")
    bundle = read_bundle(folder, task.bundle or "")
    task_type(task).validate_bundle(bundle)

    if str(folder) not in sys.path:
        sys.path.insert(0, str(folder))
    module, _, _ = task.name.partition(":")
    if problem := describe_shadowed_modules(folder, entries=[module]):
        raise OperatorError(problem)
