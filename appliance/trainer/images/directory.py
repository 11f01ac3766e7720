"""Lists a directory of images, and matches its subdirectories with a study's classes. No file is opened."""

import os
import re
import unicodedata
from collections import Counter, deque
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path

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
_SPLIT_NAME = re.compile(r"(?i)(train(ing)?|val(id(ation)?)?|test(ing)?)([ _-]?set)?")


@dataclass(frozen=True, slots=True)
class ImageDirectory:
    """The images below ``root``.

    Attributes:
        files: their relative paths, sorted.
        notes: what was left out.
    """

    root: Path
    files: list[str]
    notes: list[str]


def format_examples(names: Sequence[str], separator: str = ", ", limit: int = 5) -> str:
    more = f"{separator}and {len(names) - limit} more" if len(names) > limit else ""
    return escape_unprintable(separator.join(map(to_text, names[:limit])) + more)


def to_text(name: str) -> str:
    """Return a file name with escapes for the bytes that are not UTF-8."""
    return os.fsencode(name).decode(errors="backslashreplace")


def canonical(name: str) -> str:
    """Return a name in the same form on every system. macOS stores accents decomposed."""
    return unicodedata.normalize("NFC", to_text(name))


def list_images(root: Path, *, needs_classes: bool = True) -> ImageDirectory:
    """List the images at any depth, following symbolic links. Raises OperatorError."""
    try:
        files, ignored, repeated = _walk(root)
    except OSError as error:
        path = format_examples([str(error.filename)])
        raise DataError(f"{path}: can't be read as a directory of images ({error.strerror})") from None
    if needs_classes:
        if loose := [name for name in files if "/" not in name and _IMAGE.fullmatch(name)]:
            raise DataError(f"{root}: move each image into the subdirectory of its class: {format_examples(loose)}")
        ignored += [name for name in files if "/" not in name]
        files = [name for name in files if "/" in name]
        parents = {name.partition("/")[0] for name in files}
        if parents and all(map(_SPLIT_NAME.fullmatch, parents)):
            raise DataError(
                f"{root}: {format_examples(sorted(parents))} are splits, not classes; give the directory of the "
                "training set, and set held_out in node.toml to that of the validation set"
            )
    if not files:
        raise OperatorError(f"{root}: has no images{', in one subdirectory for each class' * needs_classes}")
    kinds = {"hidden or not images": ignored, "links to what is already listed": repeated}
    notes = [
        f"{len(names)} left out as {kind}: {format_examples(sorted(names))}" for kind, names in kinds.items() if names
    ]
    return ImageDirectory(root, sorted(files), notes)


def _walk(root: Path) -> tuple[list[str], list[str], list[str]]:
    """Return the relative paths of the images, of the other entries, and of repeated ones."""
    files, ignored, repeated, seen = list[str](), list[str](), list[str](), set[tuple[str, str]]()
    real_root = root.resolve()
    pending = deque((name, os.path.join(real_root, name), False) for name in sorted(os.listdir(root)))
    while pending:
        name, path, is_resolved = pending.popleft()
        base, is_directory = name.rpartition("/")[2], os.path.isdir(path)
        top = name.partition("/")[0] if is_directory or "/" in name else ""
        if _SYSTEM_NAME.fullmatch(base) or (not is_directory and _DOCUMENT.fullmatch(base)):
            ignored.append(name)
        elif not is_resolved and os.path.islink(path):
            pending.append((name, os.path.realpath(path), True))  # last, so that a file keeps its own name
        elif (top, path) in seen or (is_directory and real_root.is_relative_to(path)):
            repeated.append(name)
        else:
            seen.add((top, path))
            if is_directory:
                children = sorted(os.listdir(path), reverse=True)
                pending.extendleft((f"{name}/{child}", os.path.join(path, child), False) for child in children)
            else:
                files.append(name)
    return files, ignored, repeated


def class_names(files: Iterable[str], data: Data | None) -> list[str]:
    """Return each file's top directory, after the site's mapping ``values.class``; empty for a file outside any."""
    given = (data.values or {}).get("class", {}) if data else {}
    mapping = {canonical(name): str(value) for name, value in given.items()}
    names = (canonical(file.partition("/")[0]) if "/" in file else "" for file in files)
    return [mapping.get(name, name) for name in names]


def class_indices(names: Sequence[str], classes: Sequence[str]) -> list[int]:
    """Return each name's index in ``classes``, or -1. Case matters only between classes that differ in nothing else."""
    exact = {canonical(name): index for index, name in enumerate(classes)}
    counts = Counter(name.strip().casefold() for name in exact)
    folded = {key: index for name, index in exact.items() if counts[key := name.strip().casefold()] == 1}
    return [exact.get(name, folded.get(name.strip().casefold(), -1)) for name in names]
