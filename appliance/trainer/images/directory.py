"""Lists a directory of images, and matches its subdirectories with a study's classes. No file is opened."""

import os
import re
import unicodedata
from collections import Counter, deque
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from appliance.common.data_problems import DataError
from appliance.common.errors import OperatorError
from appliance.common.text_sanitizing import escape_unprintable
from appliance.protocol.settings import Data

_SYSTEM_NAME = re.compile(r"\..*|__MACOSX|__pycache__|@eaDir|\$RECYCLE\.BIN|lost\+found|Icon\r", re.DOTALL)
_DOCUMENT = re.compile(
    r"(?i)(readme|licen[cs]e|copying|notes|(md5|sha\d+)sums)|.*(:zone\.identifier|\.(txt|md|rst|csv|tsv|jsonl?|xml"
    r"|ya?ml|toml|ini|db|log|html?|docx?|xlsx?|parquet|py|ipynb|sh|xmp|aae|md5|sha256|url|lnk))|readme\..*"
)
"""Any other file in a class directory must be a readable image, so that no unknown format is skipped."""
_IMAGE = re.compile(r"(?i).*\.(jpe?g|jfif|png|tiff?|bmp|gif|webp|avif|hei[cf]|jp2|p[bgp]m|dcm|dicom)")
SPLIT_NAME = re.compile(r"(?i)(train(ing)?|val(id(ation)?)?|test(ing)?)([ _-]?set)?")


@dataclass(frozen=True, slots=True)
class ImageDirectory:
    """The images below ``root``.

    Attributes:
        files: the images' relative paths, sorted.
        notes: messages about the entries that were left out.
    """

    root: Path
    files: list[str]
    notes: list[str]


class _Entry(NamedTuple):
    """A directory entry that is still to be visited.

    Attributes:
        name: its path relative to the root, with the names of any links.
        path: its absolute path.
        is_resolved: whether the entry is a link, and ``path`` is already the link's target.
    """

    name: str
    path: str
    is_resolved: bool = False


def format_examples(names: Sequence[str], separator: str = ", ", limit: int = 5) -> str:
    """Return the first ``limit`` names as printable text, followed by the number of further names."""
    text = separator.join(to_text(name) for name in names[:limit])
    omitted = len(names) - limit
    if omitted > 0:
        text += f"{separator}and {omitted} more"
    return escape_unprintable(text)


def to_text(name: str) -> str:
    """Return a file name with escapes for the bytes that are not UTF-8."""
    return os.fsencode(name).decode(errors="backslashreplace")


def canonical(name: str) -> str:
    """Return a name in the same form on every system. macOS stores accents decomposed."""
    return unicodedata.normalize("NFC", to_text(name))


def has_image_suffix(name: str) -> bool:
    return _IMAGE.fullmatch(name) is not None


def has_document_name(path: str) -> bool:
    """Return whether ``list_images`` leaves out a file as a document."""
    return _DOCUMENT.fullmatch(os.path.basename(path)) is not None


def list_images(root: Path, *, needs_classes: bool = True) -> ImageDirectory:
    """List the images at any depth, following symbolic links. Raises OperatorError."""
    try:
        files, ignored, repeated = _walk(root)
    except OSError as error:
        path = format_examples([str(error.filename)])
        raise DataError(f"{path}: can't be read as a directory of images ({error.strerror})") from None

    if needs_classes:
        loose = [name for name in files if "/" not in name]
        files = [name for name in files if "/" in name]
        _validate_class_directories(root, files, loose)
        ignored += loose
    if not files:
        hint = ", in one subdirectory for each class" if needs_classes else ""
        raise OperatorError(f"{root}: has no images{hint}")

    notes = []
    if ignored:
        notes.append(_left_out_note(ignored, "hidden or not images"))
    if repeated:
        notes.append(_left_out_note(repeated, "links to what is already listed"))
    return ImageDirectory(root=root, files=sorted(files), notes=notes)


def _validate_class_directories(root: Path, nested_files: list[str], loose_files: list[str]) -> None:
    """Raise DataError if an image is directly in ``root``, or if all subdirectories have names like train and test."""
    if loose_images := [name for name in loose_files if has_image_suffix(name)]:
        raise DataError(
            f"{root}: give a table of labels (labels in node.toml, or --labels), or move each image into the "
            f"subdirectory of its class: {format_examples(loose_images)}"
        )

    parents = sorted({_top_directory(name) for name in nested_files})
    if parents and all(SPLIT_NAME.fullmatch(parent) for parent in parents):
        raise DataError(
            f"{root}: {format_examples(parents)} are splits, not classes",
            remedy="give the directory of the training set, and set held_out in node.toml to that of the validation "
            "set. If a table has the classes, give it (labels in node.toml, or --labels)",
        )


def _left_out_note(names: list[str], kind: str) -> str:
    examples = format_examples(sorted(names))
    return f"{len(names)} left out as {kind}: {examples}"


def _top_directory(name: str) -> str:
    """Return the part of a relative path before its first slash, or an empty string if it has no slash."""
    top, slash, _ = name.partition("/")
    return top if slash else ""


def _walk(root: Path) -> tuple[list[str], list[str], list[str]]:
    """Return the relative paths of the images, of the ignored entries, and of the links to what is already listed."""
    files = []
    ignored = []
    repeated = []
    seen: set[tuple[str, str]] = set()

    real_root = root.resolve()
    top_names = sorted(os.listdir(root))
    pending = deque(_Entry(name=name, path=os.path.join(real_root, name)) for name in top_names)
    while pending:
        name, path, is_resolved = pending.popleft()
        _, _, base = name.rpartition("/")
        is_directory = os.path.isdir(path)
        is_document = not is_directory and has_document_name(base)
        if is_document or _SYSTEM_NAME.fullmatch(base):
            ignored.append(name)
            continue

        if not is_resolved and os.path.islink(path):
            target = _Entry(name=name, path=os.path.realpath(path), is_resolved=True)
            pending.append(target)  # last, so that a file keeps its own name
            continue

        class_directory = _top_directory(name)
        if is_directory and not class_directory:
            class_directory = name
        contains_root = is_directory and real_root.is_relative_to(path)
        if (class_directory, path) in seen or contains_root:
            repeated.append(name)
            continue
        seen.add((class_directory, path))

        if is_directory:
            for child in sorted(os.listdir(path), reverse=True):
                pending.appendleft(_Entry(name=f"{name}/{child}", path=os.path.join(path, child)))
        else:
            files.append(name)
    return files, ignored, repeated


def class_names(files: Iterable[str], data: Data | None) -> list[str]:
    """Return each file's top directory, after the site's mapping ``values.class``; empty for a file in the root."""
    mapping = {}
    if data is not None and data.values:
        for name, value in data.values.get("class", {}).items():
            mapping[canonical(name)] = str(value)
    mapping.pop("", None)  # it maps a table's blank cells

    names = (canonical(_top_directory(file)) for file in files)
    return [mapping.get(name, name) for name in names]


def class_indices(names: Sequence[str], classes: Sequence[str]) -> list[int]:
    """Return each name's index in ``classes``, or -1. Case matters only between classes that differ in nothing else."""
    exact = {canonical(name): index for index, name in enumerate(classes)}
    spellings = Counter(_fold(name) for name in exact)
    unambiguous = {_fold(name): index for name, index in exact.items() if spellings[_fold(name)] == 1}

    indices = []
    for name in names:
        if name in exact:
            indices.append(exact[name])
        else:
            indices.append(unambiguous.get(_fold(name), -1))
    return indices


def _fold(name: str) -> str:
    return name.strip().casefold()
