"""The units of a directory: each file, each subdirectory, or all images of one person."""

import functools
import os
from collections.abc import Iterator, Sequence
from pathlib import Path

from appliance.common.errors import OperatorError
from appliance.protocol.privacy_unit import PrivacyUnit
from appliance.protocol.settings import Data
from appliance.site.channel_messages import MAX_UNIT_BYTES
from appliance.site.records import EncodedRecords, File
from appliance.trainer.images.directory import canonical
from appliance.trainer.images.label_query import LabelQuery
from appliance.trainer.images.listing import ListedImage, list_dataset
from appliance.trainer.units.persons import LEFT_OUT_WARNING
from appliance.trainer.units.unit_set import Positions, UnitSet, group

_SYSTEM_NAMES = frozenset(("__MACOSX", "__pycache__", "@eaDir", "lost+found", "Thumbs.db", "desktop.ini"))
_LOOSE_WARNING = "files outside the dataset's subdirectories belong to no unit, and are left out"
_INVALID_WARNING = "the table of labels has invalid rows, whose images are left out"


def list_files(root: Path, data: Data, unit: PrivacyUnit) -> UnitSet:
    """List a directory at any depth, without the other set if that lies inside it. Raises OperatorError."""
    skipped = {os.path.realpath(path) for path in data.paths}
    try:
        names = sorted(_walk(str(root), "", skipped))
    except OSError as error:  # its file name may name a person
        raise OperatorError(f"{root} can't be read as a directory ({error.strerror})") from None
    return _group_files(root, [ListedImage(file=name, class_name="") for name in names], unit)


def list_images(data: Data, unit: PrivacyUnit) -> list[UnitSet]:
    """Return the labelled images of ``path``, and then those of ``held_out`` if it is set. Raises OperatorError."""
    sets = []
    for listing in list_dataset(data, LabelQuery(is_private=True, by_person=unit == "person")):
        images = _group_files(listing.root, listing.images, unit)
        if listing.errors:
            images.warnings.append(_INVALID_WARNING)
        sets.append(images)
    return sets


def _walk(directory: str, prefix: str, skipped: set[str]) -> Iterator[str]:
    """Yield the files' relative paths. ``skipped`` has real paths, among them the parents, to which a link may lead."""
    with os.scandir(directory) as iterator:
        entries = [entry for entry in iterator if not entry.name.startswith(".") and entry.name not in _SYSTEM_NAMES]

    for entry in entries:
        if entry.is_file():
            yield prefix + entry.name
        elif entry.is_dir() and (real := os.path.realpath(entry)) not in skipped:
            yield from _walk(entry.path, f"{prefix}{entry.name}/", skipped | {real})


def _group_files(root: Path, files: Sequence[ListedImage], unit: PrivacyUnit) -> UnitSet:
    keys = [_find_key(file, unit) for file in files]
    warning = LEFT_OUT_WARNING if unit == "person" else _LOOSE_WARNING
    read = functools.partial(_read, root, files)
    return UnitSet(units=group(keys), read=read, warnings=[] if all(keys) else [warning])


def _find_key(file: ListedImage, unit: PrivacyUnit) -> str:
    if unit == "person":
        return file.person or ""
    if unit == "file":
        return file.file
    directory, slash, _ = file.file.partition("/")
    return directory if slash else ""


def _read(root: Path, listed: Sequence[ListedImage], positions: Positions) -> EncodedRecords:
    files = []
    size = 0
    for position in positions:
        entry = listed[position]
        path = root / entry.file
        try:
            size += path.stat().st_size
            if size > MAX_UNIT_BYTES:
                raise OperatorError(f"{canonical(str(path))}: the files of its unit exceed 1 GiB")
            content = path.read_bytes()
        except OSError as error:
            raise OperatorError(f"{canonical(str(path))} can't be read ({error.strerror})") from None
        files.append(File(name=canonical(entry.file), content=content, label=entry.class_name))
    return EncodedRecords(count=len(files), files=files)
