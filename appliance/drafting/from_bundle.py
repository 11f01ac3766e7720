"""Makes a drafted study carry its code."""

import contextlib
import dataclasses
import glob
import os
import re
import shutil
from collections.abc import Collection
from pathlib import Path

from appliance.common.errors import OperatorError
from appliance.common.ids import compute_digest
from appliance.drafting.bundle_selection import Selection, select_files
from appliance.drafting.draft import Draft, short_path
from appliance.drafting.imported_modules import find_use_of
from appliance.drafting.outside_files import advise_on_outside_files
from appliance.drafting.study_edits import with_keys
from appliance.drafting.study_text import Target, pair, render, render_script, render_script_arguments
from appliance.protocol.bundle import LISTING_FILE, Bundle
from appliance.protocol.settings import SCRIPT_TASK, Training
from appliance.study_setup.bundle_files import (
    EXCLUDED_FILE,
    SOURCE_LINK,
    SUFFIX,
    find_bundle_folder,
    read_bundle,
    write_bundle,
)
from appliance.study_setup.study_file import load_study, parse_study
from appliance.system.files import state_errors
from appliance.task_types.registry import task_type

_SUMS_NOTE = {"sums": "the script calls federated_sum"}
_CODE_KEY_COMMENT = re.compile(r"(?m)^# Remove the key code .*\n")


def draft_from_entry(name: str, entry: str, target: Target) -> Draft:
    """Draft a study of a bundle's script or ``MODULE:FACTORY``."""
    if entry.endswith(".py"):
        script = pair("script", os.path.normpath(entry), "each site's trainer starts it")
        task = f"{pair('name', SCRIPT_TASK)}\n[task.options]\n{script}"
        task += render_script_arguments()
        text = render_script(name, task, target)
    else:
        training = Training(epochs=2, batch_size=32)
        text = render(name, pair("name", entry), training, watch="loss", target=target)
    return Draft(text=text, report=[("task", entry)])


def bundle_draft(draft: Draft, out: Path, source: Path, include: Collection[str], private: Collection[Path]) -> Draft:
    """Bundle the files of ``source``, and the files that the draft is about to write there. Raises OperatorError.

    The bundle has nothing of the ``private`` files and directories that are inside ``source``.
    """
    excluded = relative_names(private, source)
    warnings = list(draft.warnings)
    if any(path.resolve() == source.resolve() for path in private):
        warnings.append(f"{source} has both the code and a site's data. Check that the bundle's files have no data.")
    draft = dataclasses.replace(draft, excluded=excluded, warnings=warnings)

    selection = Selection(files={})
    if source.exists() or not draft.code:  # the directory for a template's code may not exist yet
        entries = task_type(parse_study(draft.text, out).task).entry_files
        entry = next((name for name in entries if os.path.exists(source / name)), entries[0])
        selection = select_files(source, entry, include, out, excluded)
        if entry.endswith(".py") and (advice := advise_on_outside_files(source, entry, selection.files.get(entry, ""))):
            draft = dataclasses.replace(draft, outside_advice=advice, warnings=[*draft.warnings, advice])

    for path, text in draft.code.items():
        name = path.relative_to(source).as_posix()
        selection.files[name] = text
    return with_bundle(draft, selection, source)


def relative_names(paths: Collection[Path], directory: Path) -> list[str]:
    """Return the relative paths of those of ``paths`` that exist inside a directory, also as a link or its target."""
    root = directory.resolve()
    names = set()
    for path in paths:
        link = path.parent.resolve() / path.name
        for spelling in (link, path.resolve()):
            if root in spelling.parents and spelling.name != ".." and os.path.lexists(spelling):
                names.add(spelling.relative_to(root).as_posix())
    return sorted(names)


def find_source(study_file: Path) -> Path | None:
    """Return the directory from which a study file's bundle was copied; None if there is none."""
    folder = find_bundle_folder(load_study(study_file), study_file.parent)
    if folder is None or not (folder / SOURCE_LINK).is_dir():
        return None
    return (folder / SOURCE_LINK).resolve()


def inherit_bundle(draft: Draft, out: Path, study_file: Path, private: Collection[Path]) -> Draft:
    """Give the copy of a study a bundle of the current files in the original's source directory.

    A Flower app keeps its recorded code, and so does a study whose source directory is gone.
    """
    study = load_study(study_file)
    folder = find_bundle_folder(study, study_file.parent)
    if folder is None:
        return draft

    files = read_bundle(folder, study.task.bundle or "").files
    source = (folder / SOURCE_LINK).resolve()
    if not source.is_dir():
        return with_bundle(draft, Selection(files=dict(files)), source=None)
    if task_type(study.task).has_server_app:
        return with_bundle(draft, Selection(files=dict(files)), source)

    excluded = relative_names(private, source)
    include = []
    for name in files:
        is_excluded = any(Path(name).is_relative_to(other) for other in excluded)
        if (source / name).exists() and not is_excluded:
            include.append(glob.escape(name))
    return bundle_draft(draft, out, source, include, private)


def read_excluded(study_file: Path) -> list[Path]:
    """Return the paths that were excluded from a study file's bundle."""
    folder = find_bundle_folder(load_study(study_file), study_file.parent)
    if folder is None or not (folder / EXCLUDED_FILE).exists():
        return []

    file = folder / EXCLUDED_FILE
    source = (folder / SOURCE_LINK).resolve()
    with state_errors("read", file):
        names = os.fsdecode(file.read_bytes()).splitlines()
    return [source / name for name in names]


def with_bundle(draft: Draft, selection: Selection, source: Path | None) -> Draft:
    """Return a draft that pins these files, and lists them."""
    files = selection.files
    bundle = Bundle(files)
    size_kb = bundle.size / 1000
    if len(files) == 1:
        heading = f"this file ({size_kb:,.1f} kB) goes to all members:"
    else:
        heading = f"these {len(files)} files ({size_kb:,.1f} kB) go to all members:"
    report = [*draft.report, ("bundle", heading)]
    report += [("", path) for path in bundle.paths]
    report += selection.report

    text = _pin(draft.text, bundle)
    task = parse_study(text, Path()).task
    if task_type(task).runs_script:
        path = find_use_of("federated_sum", str(task.options.get("script")), files)
        text = with_keys(text, "task", {"sums": bool(path) or task.sums or None}, _SUMS_NOTE)
        if path:
            report.append(("sums", f"{path} calls federated_sum; all members get its exact totals"))

    return dataclasses.replace(
        draft,
        text=text,
        report=report,
        warnings=[*draft.warnings, *selection.warnings],
        bundle=bundle,
        source=source,
        ignored=selection.ignored,
        omitted=selection.omitted,
    )


def _pin(text: str, bundle: Bundle) -> str:
    """Return a study file with ``task.bundle`` set to the bundle's digest, and without ``task.code``."""
    text = _CODE_KEY_COMMENT.sub("", text)
    return with_keys(text, "task", {"code": None, "bundle": bundle.digest})


def write_copy(
    bundle: Bundle, source: Path | None, out: Path, *, replaces: bool, excluded: Collection[str] = ()
) -> Path:
    """Write a copy of the bundle beside the study file ``out``, and return its directory. Raises OperatorError."""
    folder = out.with_suffix(SUFFIX)
    with state_errors("write", folder):
        if source is not None and source.resolve().is_relative_to(folder.resolve()):
            raise OperatorError(f"{folder} is for the study's copy of the code", remedy="rename the source directory")

        if folder.exists() and any(folder.iterdir()):
            if not replaces:
                raise OperatorError(f"{folder} exists", remedy="remove it, or replace it with --force")
            if not _is_unchanged_copy(folder):
                raise OperatorError(f"{folder} exists", remedy="remove it")
            shutil.rmtree(folder)

        write_bundle(bundle, folder)
        if source is not None and SOURCE_LINK not in bundle.files:
            relative_source = os.path.relpath(source.resolve(), folder.resolve())
            (folder / SOURCE_LINK).symlink_to(relative_source)
        if excluded and EXCLUDED_FILE not in bundle.files:
            (folder / EXCLUDED_FILE).write_bytes(os.fsencode("\n".join(excluded)))
    return short_path(folder)


def _is_unchanged_copy(folder: Path) -> bool:
    with contextlib.suppress(OSError, OperatorError):
        listing = (folder / LISTING_FILE).read_bytes()
        copied = read_bundle(folder, compute_digest(listing)).files
        return all(_belongs_to_copy(path, folder, copied) for path in folder.rglob("*"))
    return False


def _belongs_to_copy(path: Path, folder: Path, copied: Collection[str]) -> bool:
    name = path.relative_to(folder).as_posix()
    if path.is_symlink():
        return name == SOURCE_LINK
    if path.is_dir():
        has_copied_file = any(file.startswith(f"{name}/") for file in copied)
        return has_copied_file or path.name == "__pycache__"

    is_generated = name in (LISTING_FILE, EXCLUDED_FILE) or path.match("__pycache__/*.pyc")
    return name in copied or is_generated
