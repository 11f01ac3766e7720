"""Code bundles on disk: selects the files of a source directory, and writes and reads the copy that a study pins."""

import contextlib
import fnmatch
import os
from collections.abc import Collection, Iterator
from pathlib import Path

from appliance.common.errors import OperatorError
from appliance.common.ids import Digest, compute_digest
from appliance.protocol.bundle import LISTING_FILE, MAX_BYTES, Bundle, validate_paths
from appliance.protocol.study import Study
from appliance.system.files import state_errors

SUFFIX = ".bundle"
"""Ends the name of the directory, beside a study file, with the copy of its code."""
SOURCE_LINK = ".source"
"""A symbolic link in that directory, to the one that it was copied from."""
CODE_SUFFIXES = (".py", ".toml", ".yaml", ".yml")
"""Other files, such as .csv, .json and .txt, are often data."""
_NOT_SOURCE = (LISTING_FILE, "pyvenv.cfg", "conda-meta", "node.toml")


def collect_files(folder: Path, include: Collection[str], skip: Path) -> tuple[dict[str, str], list[str]]:
    """Return the files to bundle, and the paths of the others. Raises OperatorError.

    Args:
        include: patterns for the relative paths of further files.
        skip: the study file, which can't be in the bundle that it pins.
    """
    files: dict[str, str] = {}
    omitted, size = list[str](), 0
    for name in _walk(folder, "", include, omitted):
        is_code = name.endswith(CODE_SUFFIXES) and "/." not in f"/{name}" and name not in _NOT_SOURCE
        if not (is_code or any(fnmatch.fnmatchcase(name, each) for each in include)):
            omitted.append(name)
        elif (folder / name).resolve() != skip.resolve():
            files[name] = _read_text(folder / name)
            if (size := size + len(files[name])) > MAX_BYTES:
                raise OperatorError(f"with {name}, the files of {folder} exceed a bundle's 1 MiB; see task.files")
    if unused := [each for each in include if not any(fnmatch.fnmatchcase(name, each) for name in files)]:
        raise OperatorError(f"--include {unused[0]}: matches no file; give a path relative to {folder}")
    return files, omitted


def _walk(root: Path, prefix: str, include: Collection[str], omitted: list[str]) -> Iterator[str]:
    with state_errors("read", root / prefix):
        paths = sorted((root / prefix).iterdir())
    for path in paths:
        name = prefix + path.name
        is_named = any(each.startswith(f"{name}/") for each in include)
        is_foreign = path.name.startswith(".") or any(os.path.lexists(path / each) for each in _NOT_SOURCE)
        if not path.is_dir():
            yield name
        elif path.is_symlink() or (is_foreign and not is_named):
            omitted.append(f"{name}/{' (a link)' * path.is_symlink()}")
        elif path.name != "__pycache__":
            yield from _walk(root, f"{name}/", include, omitted)


def _read_text(path: Path) -> str:
    if path.is_symlink() or not path.is_file():
        raise OperatorError(f"{path} is missing, a link or a special file, and a bundle has only regular files")
    with state_errors("read", path), path.open("rb") as file:
        content = file.read(MAX_BYTES + 1)
    if len(content) > MAX_BYTES:
        raise OperatorError(f"{path} exceeds a bundle's 1 MiB; pin large files in task.files")
    try:
        return content.decode()
    except UnicodeDecodeError:
        raise OperatorError(f"{path} is not UTF-8 text; convert it, or pin it in task.files") from None


def write_bundle(bundle: Bundle, folder: Path) -> None:
    """Write the files and their listing into a new or empty directory. Raises OperatorError."""
    with state_errors("write", folder):
        if folder.exists() and any(folder.iterdir()):
            raise OperatorError(f"{folder} is not empty; choose another directory")
        for name, text in {**bundle.files, LISTING_FILE: bundle.listing}.items():
            (folder / name).parent.mkdir(parents=True, exist_ok=True)
            (folder / name).write_bytes(text.encode())


def read_bundle(folder: Path, digest: Digest) -> Bundle:
    """Read what ``write_bundle`` wrote. Raises OperatorError unless it has this digest."""
    listing = _read_text(folder / LISTING_FILE)
    names = [line.partition("  ")[2] for line in listing.splitlines()]
    validate_paths(names)
    if compute_digest(listing.encode()) != digest:
        raise OperatorError(f"task.bundle: {folder} has other code")
    bundle = Bundle({name: _read_text(folder / name) for name in names})
    if changed := set(bundle.listing.splitlines()).difference(listing.splitlines()):
        raise OperatorError(
            f"task.bundle: {folder / min(changed).partition('  ')[2]} was edited; edit the source directory instead, "
            "and run p2pfl-node study new again"
        )
    return bundle


def find_bundle_folder(study: Study, base_dir: Path) -> Path | None:
    """Return the directory in ``base_dir`` with the study's bundle, if there is one."""
    for folder in (base_dir / f"{study.name}{SUFFIX}", *base_dir.glob(f"*{SUFFIX}")) if study.task.bundle else ():
        with contextlib.suppress(OperatorError):
            if compute_digest(_read_text(folder / LISTING_FILE).encode()) == study.task.bundle:
                return folder
    return None


def read_study_bundle(study: Study, base_dir: Path) -> Bundle | None:
    """Return the study's bundle from beside its file, or None if it is not there. Raises OperatorError."""
    folder = find_bundle_folder(study, base_dir)
    return None if folder is None else read_bundle(folder, study.task.bundle or "")


def changed_source_warning(study: Study, base_dir: Path) -> str:
    """Return a warning if a file has changed since it was copied into the study's bundle; otherwise ""."""
    if (folder := find_bundle_folder(study, base_dir)) is None:
        return ""
    for name, text in read_bundle(folder, study.task.bundle or "").files.items():
        with contextlib.suppress(OperatorError):
            if _read_text(source := folder / SOURCE_LINK / name) != text:
                return f"{source.resolve()} has changed, and the study runs the copy in {folder}; run study new again."
    return ""
