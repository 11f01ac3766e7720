"""Code bundles on disk: selects the files of a source directory, and writes and reads the copy that a study pins."""

import contextlib
import fnmatch
import os
import re
from collections.abc import Callable, Collection, Iterator
from pathlib import Path

from appliance.common.errors import OperatorError
from appliance.common.ids import Digest, compute_digest
from appliance.common.shell import format_command
from appliance.protocol.bundle import LISTING_FILE, MAX_BYTES, Bundle, validate_paths
from appliance.protocol.study import Study
from appliance.system.files import state_errors
from appliance.task_types.registry import task_type

SUFFIX = ".bundle"
"""Ends the name of the directory, beside a study file, with the copy of its code."""
SOURCE_LINK = ".source"
"""The symbolic link, inside the copy of a study's code, to the source directory."""
EXCLUDED_FILE = ".excluded"
"""The file, inside the copy of a study's code, with the paths that a later copy must leave out too."""
CODE_SUFFIXES = (".py", ".toml", ".yaml", ".yml")
"""Other files, such as .csv, .json and .txt, are often data."""
_FOREIGN_DIRECTORY_MARKERS = (LISTING_FILE, "pyvenv.cfg", "conda-meta", "node.toml", "ca.key", "ca/ca.key")
"""The entries that mark a directory as another bundle, a Python environment, a node, a CA or a cluster."""
MAX_DEPTH = 100
"""Of directories. Far deeper ones would exhaust Python's stack."""
_PRIVATE_KEY = re.compile(r"-----BEGIN [A-Z ]*PRIVATE KEY-----(\s|\\[rn])+[A-Za-z0-9+/]{40}")
"""In JSON and in Python, the line break is escaped."""


def collect_files(
    folder: Path,
    include: Collection[str],
    skip: Path,
    excluded: Collection[str] = (),
    is_ignored: Callable[[str], bool] = lambda _: False,
) -> tuple[dict[str, str], list[str]]:
    """Return the text of each file to bundle by its relative path, and the omitted paths. Raises OperatorError.

    Args:
        include: patterns for the relative paths of further files.
        skip: the study file, which can't be in the bundle that it pins.
        excluded: the relative paths of files and directories that are never read, whatever ``include`` says.
        is_ignored: whether the file with a relative path is omitted, unless ``include`` matches it.
    """
    files: dict[str, str] = {}
    omitted: list[str] = []
    size = 0
    for name in _walk(folder, prefix="", include=include, excluded=excluded, omitted=omitted):
        is_included = any(fnmatch.fnmatchcase(name, pattern) for pattern in include)
        if not is_included and not is_code(name):
            omitted.append(name)
            continue

        path = folder / name
        if path.resolve() == skip.resolve():
            continue
        if not is_included and (_is_study_file(path) or is_ignored(name)):
            omitted.append(name)
            continue

        files[name] = _read_text(path)
        if _PRIVATE_KEY.search(files[name]):
            raise OperatorError(f"{path} has a private key, which all members would get; keep it out of the bundle")
        size += len(files[name])
        if size > MAX_BYTES:
            raise OperatorError(f"with {name}, the files of {folder} exceed a bundle's 1 MiB", remedy="see --weights")

    for pattern in include:
        if not any(fnmatch.fnmatchcase(name, pattern) for name in files):
            raise OperatorError(
                f"{format_command(['--include', pattern])}: {_explain_no_match(pattern, folder, excluded)}"
            )
    return files, omitted


def _explain_no_match(pattern: str, folder: Path, excluded: Collection[str]) -> str:
    for name in excluded:
        if Path(pattern).is_relative_to(name):
            return f"{name} is a site's data, or is excluded; move the file that the code needs out of it"
    return f"matches no file; give a path relative to {folder}"


def _is_study_file(path: Path) -> bool:
    """Return whether a file is a study with a copy of its code beside it."""
    return path.suffix == ".toml" and os.path.exists(path.with_suffix(SUFFIX) / LISTING_FILE)


def is_code(name: str) -> bool:
    """Return whether the file with this relative path is bundled by default."""
    is_hidden = name.startswith(".") or "/." in name
    if is_hidden or name in _FOREIGN_DIRECTORY_MARKERS:
        return False
    return name.endswith(CODE_SUFFIXES)


def _walk(
    root: Path, prefix: str, include: Collection[str], excluded: Collection[str], omitted: list[str]
) -> Iterator[str]:
    """Yield the files below ``root / prefix``, relative to ``root``. Append the skipped directories to ``omitted``."""
    if prefix.count("/") > MAX_DEPTH:
        top, _, _ = prefix.partition("/")
        raise OperatorError(
            f"{root / top} has directories that are nested more than {MAX_DEPTH} deep",
            remedy="move it out of the code's directory",
        )
    with state_errors("read", root / prefix):
        paths = sorted((root / prefix).iterdir())

    for path in paths:
        name = prefix + path.name
        if name in excluded:
            continue

        is_included = any(pattern.startswith(f"{name}/") for pattern in include)
        is_foreign = path.name.startswith(".") or any(
            os.path.lexists(path / marker) for marker in _FOREIGN_DIRECTORY_MARKERS
        )

        if not path.is_dir():
            yield name
        elif path.is_symlink():
            omitted.append(f"{name}/ (a link)")
        elif is_foreign and not is_included:
            omitted.append(f"{name}/")
        elif path.name != "__pycache__":
            yield from _walk(root, f"{name}/", include, excluded, omitted)


def _read_text(path: Path) -> str:
    if path.is_symlink() or not path.is_file():
        raise OperatorError(f"{path} is missing, a link or a special file, and a bundle has only regular files")

    with state_errors("read", path), path.open("rb") as file:
        content = file.read(MAX_BYTES + 1)
    if len(content) > MAX_BYTES:
        raise OperatorError(f"{path} exceeds a bundle's 1 MiB", remedy="pin large files with --weights")

    try:
        return content.decode()
    except UnicodeDecodeError:
        raise OperatorError(f"{path} is not UTF-8 text", remedy="convert it, or pin it with --weights") from None


def write_bundle(bundle: Bundle, folder: Path) -> None:
    """Write the files and their listing into a new or empty directory. Raises OperatorError."""
    with state_errors("write", folder):
        if folder.exists() and any(folder.iterdir()):
            raise OperatorError(f"{folder} is not empty", remedy="choose another directory")

        files = {**bundle.files, LISTING_FILE: bundle.listing}
        for name, text in files.items():
            path = folder / name
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(text.encode())


def read_bundle(folder: Path, digest: Digest) -> Bundle:
    """Read a bundle that ``write_bundle`` wrote. Raises OperatorError unless the bundle has this digest."""
    listing = _read_text(folder / LISTING_FILE)
    names = [_listed_path(line) for line in listing.splitlines()]
    validate_paths(names)
    if compute_digest(listing.encode()) != digest:
        raise OperatorError(f"task.bundle: {folder} has other code")

    bundle = Bundle({name: _read_text(folder / name) for name in names})
    changed_lines = set(bundle.listing.splitlines()) - set(listing.splitlines())
    if changed_lines:
        edited = folder / _listed_path(min(changed_lines))
        raise OperatorError(
            f"task.bundle: {edited} was edited; undo that, and edit the source directory instead; "
            "p2pfl-node check then prints the command that updates the copy"
        )
    return bundle


def _listed_path(line: str) -> str:
    """Return the path in a line of a bundle's listing."""
    _checksum, _, path = line.partition("  ")
    return path


def find_bundle_folder(study: Study, base_dir: Path) -> Path | None:
    """Return the directory in ``base_dir`` with the study's bundle, if there is one."""
    if not study.task.bundle:
        return None

    candidates = [base_dir / f"{study.name}{SUFFIX}", *base_dir.glob(f"*{SUFFIX}")]
    for folder in candidates:
        with contextlib.suppress(OperatorError):
            listing = _read_text(folder / LISTING_FILE)
            if compute_digest(listing.encode()) == study.task.bundle:
                return folder
    return None


def read_study_bundle(study: Study, base_dir: Path) -> Bundle | None:
    """Return the study's bundle from beside its file, or None if it is not there. Raises OperatorError."""
    folder = find_bundle_folder(study, base_dir)
    if folder is None:
        return None
    return read_bundle(folder, study.task.bundle or "")


def changed_source_warning(study: Study, base_dir: Path, file_name: str = "") -> tuple[str, list[str]] | None:
    """Return a warning if a file has changed since it was copied into the study's bundle; otherwise None.

    The warning is a text, and the words of the command that updates the copy.

    Args:
        file_name: the study file in ``base_dir``; by default the one that ``study new`` writes.
    """
    folder = find_bundle_folder(study, base_dir)
    if folder is None:
        return None

    bundle = read_bundle(folder, study.task.bundle or "")
    for name, text in bundle.files.items():
        source = folder / SOURCE_LINK / name
        with contextlib.suppress(OperatorError):
            if _read_text(source) != text:
                remedy, command = _describe_renewal(study, folder, file_name or f"{study.name}.toml")
                return f"{source.resolve()} has changed, and the study runs the copy in {folder}. {remedy}", command
    return None


def _describe_renewal(study: Study, folder: Path, file_name: str) -> tuple[str, list[str]]:
    """Return how to give the study the present files of its source directory: a text, and a command's words."""
    text = "To update it"
    directory = folder.parent
    if directory.resolve() != Path.cwd():  # ``study new`` writes into the working directory
        text += f", in {directory}"

    if task_type(study.task).has_server_app:  # ``--from`` would keep the recorded code
        source = os.path.relpath((folder / SOURCE_LINK).resolve(), directory.resolve())
        text += ", with the options that you gave before"
        option = ["--flower", source]
    else:
        option = ["--from", file_name]
    return f"{text}:", ["p2pfl-node", "study", "new", study.name, *option, "--force"]
