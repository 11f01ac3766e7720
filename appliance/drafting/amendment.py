"""Drafts the settings and the bundle of an amendment."""

import dataclasses
import glob
from collections.abc import Collection
from pathlib import Path

from msgspec import UNSET
from msgspec.structs import replace

from appliance.common.absence_reasons import format_names
from appliance.common.errors import OperatorError
from appliance.common.ids import NodeName
from appliance.drafting.bundle_selection import Selection, find_imported, select_files
from appliance.drafting.draft import Draft
from appliance.drafting.from_bundle import relative_names, with_bundle
from appliance.drafting.imported_modules import find_imports
from appliance.drafting.study_edits import with_keys
from appliance.protocol.bundle import Bundle
from appliance.protocol.study import Study


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class CodeSource:
    """Where an amendment's code is.

    Attributes:
        script: the script's path in ``directory``.
        include: the patterns of further files to send.
        private: the files and directories that must not be sent.
    """

    directory: Path
    script: str
    include: Collection[str]
    private: Collection[Path]


def with_code(draft: Draft, earlier: Bundle, source: CodeSource, out: Path) -> Draft:
    """Return a draft with the present state of a bundle's files. Raises OperatorError.

    The study's author may have left files out on purpose, so a new file is sent only if it is the script, is included,
    or is a module that the code has begun to import.
    """
    directory = source.directory
    excluded = relative_names(source.private, directory)
    known = [name for name in earlier.files if (directory / name).is_file() and not _is_within(name, excluded)]
    patterns = [*map(glob.escape, known), *source.include]
    available = select_files(directory, source.script, patterns, out, excluded).files

    named = {path.relative_to(directory).as_posix() for pattern in source.include for path in directory.glob(pattern)}
    names = {name for name in available if name in {*known, source.script} or _is_within(name, named)}
    earlier_modules = {part for found in find_imports(earlier.files) for part in found.module.split(".")}
    candidates = [name for name in available.keys() - names if Path(name).stem not in earlier_modules]
    names.update(find_imported(directory, names, candidates))

    selection = Selection(files={name: available[name] for name in names}, omitted=sorted(available.keys() - names))
    draft = dataclasses.replace(draft, text=with_keys(draft.text, "task.options", {"script": source.script}))
    return with_bundle(draft, selection, directory)


def _is_within(name: str, paths: Collection[str]) -> bool:
    return any(Path(name).is_relative_to(path) for path in paths)


def with_sites(
    study: Study, current: Collection[NodeName], added: Collection[NodeName], removed: Collection[NodeName]
) -> Study:
    """Return a study with other sites. ``current`` has its sites if it names none. Raises OperatorError."""
    if not added and not removed:
        return study
    if not study.privacy.sites and not removed:
        raise OperatorError(
            f"the study {study.name} names no sites, so any member can join it without an amendment",
            remedy=f"at {format_names(added)}, run p2pfl-node study show {study.name}",
        )

    sites = set(study.privacy.sites or current)
    if study.privacy.sites and (known := sites.intersection(added)):
        raise OperatorError(f"--add-site: the study {study.name} already has {format_names(known)}")
    if unknown := set(removed) - sites:
        raise OperatorError(f"--remove-site: the study {study.name} does not have {format_names(unknown)}")
    sites = sites.union(added).difference(removed)
    if not sites:
        raise OperatorError("--remove-site: no site would remain", remedy=f"run p2pfl-node study stop {study.name}")

    validation_only = tuple(site for site in study.validation_sites if site in sites)
    rounds = replace(study.rounds, validation_only=validation_only or UNSET)
    return replace(study, rounds=rounds, privacy=replace(study.privacy, sites=tuple(sorted(sites))))
