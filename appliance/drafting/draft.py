"""A generated study that has not been written yet."""

from dataclasses import dataclass, field
from pathlib import Path

from appliance.common.ids import Digest
from appliance.protocol.bundle import Bundle


def short_path(path: Path) -> Path:
    """Return a path below the working directory as a relative path, and any other path unchanged."""
    resolved = path.resolve()
    if resolved.is_relative_to(Path.cwd()):
        return resolved.relative_to(Path.cwd())
    return path


@dataclass(frozen=True, slots=True)
class PinnedFile:
    """A file of ``--weights``, where its user has it."""

    path: Path
    digest: Digest
    size: int


@dataclass(frozen=True, slots=True)
class Draft:
    """A study file's text, and what its author should know.

    Attributes:
        report: what was inferred, as headings with their texts.
        copied: the values from this site's table that the file contains, by column.
        code: the source files to write with the study file.
        bundle: the code that the study carries, if any.
        source: the directory that the bundle comes from.
        ignored: the files of ``source`` that the bundle lacks only because Git ignores them.
        omitted: the other entries of ``source`` that the bundle lacks.
        excluded: the paths in ``source`` that are sites' data, or that ``--exclude`` names.
        outside_advice: how to bundle what the script names outside ``source``; empty if it names nothing there.
        weights: the files that ``--weights`` pins for the study's code, by their names in ``task.files``.
        lacks_packages: whether this site's interpreter lacks a package that the bundle's study records.
    """

    text: str
    report: list[tuple[str, str]]
    warnings: list[str] = field(default_factory=list)
    copied: dict[str, list[str]] = field(default_factory=dict)
    code: dict[Path, str] = field(default_factory=dict)
    bundle: Bundle | None = None
    source: Path | None = None
    ignored: list[str] = field(default_factory=list)
    omitted: list[str] = field(default_factory=list)
    excluded: list[str] = field(default_factory=list)
    weights: dict[str, PinnedFile] = field(default_factory=dict)
    outside_advice: str = ""
    lacks_packages: bool = False
