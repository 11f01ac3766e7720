"""Makes a drafted study carry its code."""

import contextlib
import dataclasses
import glob
import itertools
import os
import re
import shutil
import tomllib
from collections.abc import Collection, Mapping
from pathlib import Path

from appliance.cli.scaffold.draft import Draft, short_path
from appliance.cli.scaffold.study_text import Target, pair, render
from appliance.common.errors import OperatorError
from appliance.common.ids import compute_digest
from appliance.config.bundle_files import (
    SOURCE_LINK,
    SUFFIX,
    collect_files,
    find_bundle_folder,
    read_bundle,
    write_bundle,
)
from appliance.config.study_file import load_study
from appliance.config.task_types.registry import task_type
from appliance.protocol.bundle import LISTING_FILE, Bundle
from appliance.protocol.settings import SCRIPT_TASK, Training
from appliance.system.files import state_errors

_MAX_SHOWN_OMITTED = 12


def draft_from_entry(name: str, entry: str, target: Target) -> Draft:
    """Draft a study of a bundle's script or ``MODULE:FACTORY``."""
    task = pair("name", entry)
    if entry.endswith(".py"):
        script = pair("script", os.path.normpath(entry), "each site's trainer starts it")
        task = f"{pair('name', SCRIPT_TASK)}\n[task.options]\n{script}"
    return Draft(render(name, task, Training(epochs=2, batch_size=32), "loss", target), [("task", entry)])


def bundle_draft(draft: Draft, out: Path, source: Path, include: Collection[str]) -> Draft:
    """Add the files of ``source`` to a draft, with those that it is about to write there. Raises OperatorError."""
    files, omitted = collect_files(source, include, out) if source.exists() or not draft.code else ({}, [])
    files |= {path.relative_to(source).as_posix(): text for path, text in draft.code.items()}
    return with_bundle(draft, files, source, omitted)


def inherit_bundle(draft: Draft, out: Path, study_file: Path) -> Draft:
    """Give the copy of a study its bundle, from the source directory as it is. An app keeps its recorded code."""
    study = load_study(study_file)
    if (folder := find_bundle_folder(study, study_file.parent)) is None:
        return draft
    files, source = read_bundle(folder, study.task.bundle or "").files, (folder / SOURCE_LINK).resolve()
    if task_type(study.task).has_server_app or not source.is_dir():
        return with_bundle(draft, files, source if source.is_dir() else None, [])
    return bundle_draft(draft, out, source, [glob.escape(name) for name in files if (source / name).exists()])


def with_bundle(draft: Draft, files: Mapping[str, str], source: Path | None, omitted: list[str]) -> Draft:
    """Return a draft that pins these files, and lists them."""
    bundle = Bundle(files)
    sent = [f"these {len(files)} files ({bundle.size / 1000:,.1f} kB) go to all members:", *bundle.paths]
    report = [*draft.report, *zip(itertools.chain(["bundle"], itertools.repeat("")), sent, strict=False)]
    if omitted:
        more = f" and {len(omitted) - _MAX_SHOWN_OMITTED} more" * (len(omitted) > _MAX_SHOWN_OMITTED)
        shown = ", ".join(omitted[:_MAX_SHOWN_OMITTED])
        report.append(("omitted", f"{shown}{more}; to send a file, add --include PATH"))
    return dataclasses.replace(draft, text=_pin(draft.text, bundle), report=report, bundle=bundle, source=source)


def _pin(text: str, bundle: Bundle) -> str:
    expected, line = tomllib.loads(text), pair("bundle", bundle.digest)
    expected["task"] = {key: each for key, each in expected.get("task", {}).items() if key != "code"}
    expected["task"]["bundle"] = bundle.digest
    text = re.sub(r"(?m)^# Remove the key code .*\n", "", text)
    edits = (
        re.sub(r"(?m)^(task\.)?(code|bundle) *=.*\n?", lambda old: (old[1] or "") + line, text, count=1),
        re.sub(r"(?m)^\[task\].*\n", lambda header: header[0] + line, text),
    )
    for edited in edits:
        with contextlib.suppress(tomllib.TOMLDecodeError):
            if tomllib.loads(edited) == expected:
                return edited
    raise OperatorError("the study file's layout can't be edited; give it a [task] section")


def write_copy(bundle: Bundle, source: Path | None, out: Path, *, replaces: bool) -> Path:
    """Write the copy that the study file ``out`` pins, and return its directory. Raises OperatorError."""
    folder = out.with_suffix(SUFFIX)
    with state_errors("write", folder):
        if source is not None and source.resolve().is_relative_to(folder.resolve()):
            raise OperatorError(f"{folder} is for the study's copy of the code; rename the source directory")
        if folder.exists() and any(folder.iterdir()):
            if not replaces or not _is_unchanged_copy(folder):
                raise OperatorError(f"{folder} exists; remove it{', or replace it with --force' * (not replaces)}")
            shutil.rmtree(folder)
        write_bundle(bundle, folder)
        if source is not None and SOURCE_LINK not in bundle.files:
            (folder / SOURCE_LINK).symlink_to(os.path.relpath(source.resolve(), folder.resolve()))
    return short_path(folder)


def _is_unchanged_copy(folder: Path) -> bool:
    with contextlib.suppress(OSError, OperatorError):
        copied = read_bundle(folder, compute_digest((folder / LISTING_FILE).read_bytes())).files
        return all(_belongs_to_copy(path, folder, copied) for path in folder.rglob("*"))
    return False


def _belongs_to_copy(path: Path, folder: Path, copied: Collection[str]) -> bool:
    name = path.relative_to(folder).as_posix()
    if path.is_symlink():
        return name == SOURCE_LINK
    if path.is_dir():
        return path.name == "__pycache__" or any(each.startswith(f"{name}/") for each in copied)
    return name in copied or name == LISTING_FILE or path.match("__pycache__/*.pyc")
