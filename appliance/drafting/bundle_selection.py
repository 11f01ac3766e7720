"""Selects the files of a new bundle, without those that Git ignores."""

import itertools
from collections.abc import Collection, Iterator
from dataclasses import dataclass, field
from pathlib import Path

from appliance.common.shell import format_command
from appliance.drafting.git_ignore import IgnoreRules, is_kept_out_of_git
from appliance.study_setup.bundle_files import collect_files, is_code
from appliance.trainer.programs.module_names import find_imports


@dataclass(frozen=True, slots=True, kw_only=True)
class Selection:
    """The text of each file to bundle by its relative path, and the rest of the source directory.

    Attributes:
        ignored: the files that are left out only because Git ignores them.
        omitted: the other entries that are left out.
        report, warnings: as in ``Draft``.
    """

    files: dict[str, str]
    ignored: list[str] = field(default_factory=list)
    omitted: list[str] = field(default_factory=list)
    report: list[tuple[str, str]] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)


def select_files(
    source: Path, entry: str, include: Collection[str], out: Path, excluded: Collection[str] = ()
) -> Selection:
    """Select the files of ``source`` for the study file ``out``; see ``collect_files``. Raises OperatorError.

    Args:
        entry: the file from which the code starts, which is always selected. If the project keeps that file out of Git,
            Git's rules say nothing about this code.
    """
    if is_kept_out_of_git(source, entry):
        files, omitted = collect_files(source, include, out, excluded)
        report = [("git", f"ignores {entry} itself, so the bundle takes ignored files too")]
        return Selection(files=files, omitted=omitted, report=report)

    rules = IgnoreRules(source)

    def is_ignored(name: str) -> bool:
        return Path(name) != Path(entry) and rules.ignores(name)

    files, left_out = collect_files(source, include, out, excluded, is_ignored=is_ignored)
    ignored = list[str]()
    omitted = list[str]()
    for name in left_out:
        if is_code(name) and is_ignored(name):
            ignored.append(name)
        else:
            omitted.append(name)

    report = []
    if included := [name for name in files if is_ignored(name)]:
        report.append(("git", f"ignores {', '.join(included)}, which --include or --from puts into the bundle"))
    warnings = []
    if modules := find_imported(source, files, ignored):
        options = " ".join(format_command(["--include", name]) for name in modules)
        warnings.append(f"the code imports modules that the bundle omits, because Git ignores them. Add {options}")
    return Selection(files=files, ignored=ignored, omitted=omitted, report=report, warnings=warnings)


def find_imported(source: Path, bundled: Collection[str], ignored: Collection[str]) -> list[str]:
    """Return the ignored files that the bundle may import, directly or through each other."""
    remaining = {name for name in ignored if name.endswith(".py")}
    importers = [name for name in bundled if name.endswith(".py")]
    imported: list[str] = []
    while importers and remaining:
        found = remaining.intersection(_module_files(source, importers.pop()))
        remaining -= found
        importers += found
        imported += found
    return sorted(imported)


def _module_files(source: Path, importer: str) -> Iterator[str]:
    """Yield the paths that a file's imports may name, from its own directory or from any above it."""
    modules = find_imports([source / importer])
    for directory, module in itertools.product(Path(importer).parents, modules):
        path = directory
        for part in module.lstrip(".").split("."):
            path /= part
            yield f"{path}.py"
            yield f"{path}/__init__.py"
