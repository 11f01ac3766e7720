"""Lists a dataset's images with their classes and patients, which come from directories or from a table."""

import os
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from appliance.common.data_problems import DataError
from appliance.protocol.settings import Data
from appliance.tables.report_lines import warning_line
from appliance.trainer.images.copies import image_id
from appliance.trainer.images.directory import class_names, format_examples, has_image_suffix, list_images
from appliance.trainer.images.file_index import FileIndex
from appliance.trainer.images.label_query import LabelQuery
from appliance.trainer.images.layout import find_objections

if TYPE_CHECKING:
    from appliance.trainer.images.label_table import LabelRow

_Entries = list[tuple[str, list["LabelRow"]]]

LAYOUT_REMEDY = "list the images and their classes in a table (labels in node.toml, or --labels)"


class ListedImage(NamedTuple):
    """An image's relative path and class. ``group`` is its patient in the table, or empty; see ``LabelRow``."""

    file: str
    class_name: str
    group: str = ""
    person: str | None = None


@dataclass(slots=True, kw_only=True)
class Listing:
    """The labelled images below ``root``, sorted by path.

    Attributes:
        group_column: the table's column of patients; empty if there is none.
        errors: the messages about invalid rows, whose images are left out.
        objections: why the class directories seem to give wrong labels.
        missing: the table's names that match no file.
        matched: the table's names that match a file.
        unlisted: the images that the table does not name.
        unlabelled: the number of images that it names without a label.
    """

    root: Path
    images: list[ListedImage] = field(default_factory=list)
    group_column: str = ""
    notes: list[str] = field(default_factory=list)
    errors: list[str] = field(default_factory=list)
    objections: list[str] = field(default_factory=list)
    missing: set[str] = field(default_factory=set)
    matched: set[str] = field(default_factory=set)
    unlisted: list[str] = field(default_factory=list)
    unlabelled: int = 0

    def require_valid(self) -> None:
        """Raise DataError if the table has invalid rows."""
        if self.errors:
            raise DataError(". ".join(self.errors))

    def warn(self, names: Sequence[str], problem: str) -> None:
        """Add a warning with the number of ``names`` and examples, unless there are none."""
        if names:
            self.notes.append(warning_line(f"{len(names)} {problem}: {format_examples(names)}"))

    def reject(self, names: Sequence[str], problem: str) -> None:
        """Like ``warn``, but add an error."""
        if names:
            self.errors.append(f"{self.root}: {len(names)} {problem}: {format_examples(names)}")


def list_dataset(data: Data, query: LabelQuery) -> list[Listing]:
    """Return the listing of ``data.path``, and then that of ``data.held_out`` if it is set. Raises OperatorError."""
    if query.label and not data.labels:
        raise DataError(
            f"{data.path}: task.options.label names a column, so the images need a table of labels (labels in "
            "node.toml, or --labels)",
            "missing-column",
        )
    if query.by_person and not data.labels:
        raise DataError(
            f"{data.path}: with privacy.epsilon, the dataset's id needs a table of labels that has this column (labels "
            "in node.toml, or --labels)",
            "missing-column",
        )
    if not data.labels:
        return [_list_directories(root, data) for root in (data.path, data.held_out) if root]

    sources = [(data.path, data.labels), (data.held_out, data.held_out_labels or data.labels)]
    listings = [_list_table(root, table, data, query) for root, table in sources if root]
    if data.held_out and not data.held_out_labels:  # one table lists both directories
        training, validation = listings
        training.missing &= validation.missing
        validation.missing.clear()
        validation.reject(
            sorted(training.matched & validation.matched),
            "names in the table of labels also fit training images; give this directory its own table "
            "(held_out_labels in node.toml)",
        )
    if data.held_out == data.path and data.held_out_labels:  # two tables divide one directory
        training, validation = listings
        training.unlisted = sorted(set(training.unlisted) & set(validation.unlisted))
        validation.unlisted.clear()

    for listing in listings:
        listing.warn(
            listing.unlisted, "images are not in the table of labels, and are left out of training and metrics"
        )
        listing.warn(sorted(listing.missing), "images in the table of labels have no file, and are left out")
    return listings


def _list_directories(root: Path, data: Data) -> Listing:
    directory = list_images(root)
    names = class_names(directory.files, data)
    images = [ListedImage(file=file, class_name=name) for file, name in zip(directory.files, names, strict=True)]
    objections = [f"{root}: {text}" for text in find_objections(directory.files, names)]
    return Listing(root=root, images=images, notes=list(directory.notes), objections=objections)


def _list_table(root: Path, path: Path, data: Data, query: LabelQuery) -> Listing:
    from appliance.trainer.images.label_table import LabelTable  # noqa: PLC0415 - needs PyArrow

    table = LabelTable(path, data, query)
    files = list_images(root, needs_classes=False).files
    listing = Listing(root=root, group_column=table.group_column, notes=table.notes, errors=table.errors)

    rows_by_file = _match_files(listing, table.rows, FileIndex(root, files), is_exact=query.by_person)
    if not rows_by_file:
        listing.require_valid()
        examples = format_examples(sorted(listing.missing)) or "it has no rows"
        raise DataError(
            f"{path} names no file in {root} ({examples})", remedy="check the directory, and the column file"
        )

    listing.unlisted = [file for file in files if file not in rows_by_file and has_image_suffix(file)]
    _add_images(listing, rows_by_file, by_person=query.by_person)
    return listing


def _match_files(
    listing: Listing, rows: Sequence["LabelRow"], index: FileIndex, *, is_exact: bool
) -> dict[str, list["LabelRow"]]:
    """Return the rows that name each file, and record the other rows in the listing."""
    rows_by_file = defaultdict(list)
    outside = []
    ambiguous = []
    inexact = []
    for row in rows:
        if index.is_outside(row.file):
            outside.append(row.file)
            continue

        files = index.find(row.file)
        if not files:
            listing.missing.add(row.file)
        elif is_exact and not index.find_exact(row.file):
            inexact.append(f"write {files[0]} for {row.file}")
        elif len(files) == 1 or _are_copies(listing.root, files):
            rows_by_file[files[0]].append(row)
            listing.matched.add(row.file)
        else:
            ambiguous.append(" or ".join(files[:2]))

    listing.reject(outside, "paths in the table of labels lead out of this directory; make them relative to it")
    listing.reject(ambiguous, "names in the table of labels fit different files; give their relative paths")
    listing.reject(
        inexact,
        "names in the table of labels are not paths relative to this directory, which a private study needs with an id",
    )
    if len(index.assumed_roots) > 1:
        listing.reject(
            sorted(index.assumed_roots), "directories in the table of labels fit this one; keep only its own rows"
        )
    return rows_by_file


def _are_copies(root: Path, files: Sequence[str]) -> bool:
    ids = (image_id(os.path.join(root, file)) for file in files)
    first = next(ids)
    return all(other == first for other in ids)


def _separate_persons(listing: Listing, entries: _Entries) -> _Entries:
    """Return an entry for each file and person, so that no person's rows can contradict those of another."""
    separate = []
    for file, rows in entries:
        for person in sorted({row.person for row in rows if row.person}):
            separate.append((file, [row for row in rows if row.person == person]))

    unknown = [file for file, rows in entries if not any(row.person for row in rows)]
    listing.warn(unknown, "images have no value of the dataset's id, and are left out")
    return separate


def _add_images(listing: Listing, rows_by_file: dict[str, list["LabelRow"]], *, by_person: bool) -> None:
    entries = sorted(rows_by_file.items())
    if by_person:
        entries = _separate_persons(listing, entries)

    contradictory = []
    unlabelled = []
    for file, rows in entries:
        classes = {name for row in rows for name in row.classes}
        groups = {row.group for row in rows if row.group}
        if len(classes) > 1 or len(groups) > 1:
            contradictory.append(file)
        elif classes:
            group = min(groups, default="")
            listing.images.append(ListedImage(file=file, class_name=classes.pop(), group=group, person=rows[0].person))
        else:
            unlabelled.append(file)

    listing.reject(
        contradictory,
        "images have several classes or patients; correct the table of labels, or choose one of its columns with "
        "study new --label",
    )
    listing.unlabelled = len(unlabelled)
    listing.warn(
        unlabelled,
        'images have no label, and are left out of training and metrics unless values.class maps "" to a class',
    )

    repeated = [image.file for image in listing.images if len(rows_by_file[image.file]) > 1]
    listing.warn(repeated, "images are in several rows of the table of labels, and count once")
    if listing.group_column:
        ungrouped = [image.file for image in listing.images if not image.group]
        listing.warn(ungrouped, "images have no patient, so each is split on its own")
