"""A site's training set and validation set of images, which are read from disk for each batch."""

import contextlib
import copy
import hashlib
import os
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from appliance.common.data_problems import DataError
from appliance.common.errors import OperatorError
from appliance.protocol.settings import Data, TaskSettings
from appliance.tables.column_mapping import ColumnMapping
from appliance.tables.errors import SmallCohortError
from appliance.tables.read_mode import ReadMode
from appliance.tables.report_lines import warning_line
from appliance.task_types.image_options import ImageOptions, parse_image_options
from appliance.trainer.datasets.rearrangement import Indices, Rearrangeable, hash_persons
from appliance.trainer.datasets.sample_datasets import Batch, Rows, Stored
from appliance.trainer.datasets.shards import partition, select_persons
from appliance.trainer.evaluation.sample_identity import SampleIdentity, SampleKeys, Selection
from appliance.trainer.evaluation.sample_keys import id_keys
from appliance.trainer.images.copies import describe_copies, read_ids
from appliance.trainer.images.decoding import read_image, survey_images
from appliance.trainer.images.directory import canonical, class_indices, format_examples
from appliance.trainer.images.label_query import LabelQuery
from appliance.trainer.images.layout import describe_few_groups, describe_patients, find_group
from appliance.trainer.images.listing import LAYOUT_REMEDY, Listing, list_dataset
from appliance.trainer.images.read_ahead import read_ahead
from appliance.trainer.tabular.holdout_split import group_mask

Transform = Callable[[Tensor], Tensor]
ID_TIMEOUT_S = 120.0
SPLIT_ID_TIMEOUT_S = 220.0
"""The limit if the split needs the IDs. With the survey, it stays below the time after which a task counts as hung."""
_IMAGES_AHEAD_PER_THREAD = 4


class LabelledImage(NamedTuple):
    """An image file.

    Attributes:
        group: its patient, whose images are on the same side of the split; empty if it has none.
        name: its canonical relative path.
        content_id: its ``image_id``; empty if the dataset took too long to read.
        person: its value of the dataset's ``id``; None if the site declares none.
    """

    path: str
    label: int
    group: str
    name: str = ""
    content_id: str = ""
    person: str | None = None


@dataclass(frozen=True, slots=True)
class _Decoder:
    """Decodes and augments images. ``decoded`` supplies their pixels instead, in the order of the requests."""

    images: Sequence[LabelledImage]
    options: ImageOptions
    transform: Transform | None
    decoded: Iterator[NDArray[np.float32]] | None = None

    def __len__(self) -> int:
        return len(self.images)

    def __getitem__(self, index: int) -> tuple[Tensor, int]:
        array = self.decode(index) if self.decoded is None else next(self.decoded)
        pixels = torch.from_numpy(array)
        if self.transform:
            pixels = self.transform(pixels)
        return pixels, self.images[index].label

    def decode(self, index: int) -> NDArray[np.float32]:
        array, _ = read_image(Path(self.images[index].path), self.options.size, self.options.bit_depth)
        return array


class StoredImages(Rearrangeable):
    """Images as float32 [3, size, size] from 0 to 1, with their class indices."""

    def __init__(
        self, images: Sequence[LabelledImage], options: ImageOptions, transform: Transform | None = None
    ) -> None:
        super().__init__(_Decoder(images=images, options=options, transform=transform))
        self.images = images
        self._options = options
        self._transform = transform

    def batches(self, places: Iterable[Tensor], seed: int = 0) -> Iterator[Batch]:
        """See ``Rows.batches``.

        Other threads only decode. Augmentation draws from the global random generators, so it stays in this thread.
        """
        places = list(places)
        indices: list[int] = []
        for place in places:
            indices += place.tolist()
        threads = self._decoding_threads
        if not threads or len(indices) < 2:
            yield from super().batches(places, seed)
            return

        batch_size = max(len(place) for place in places)
        ahead = max(batch_size, _IMAGES_AHEAD_PER_THREAD * threads)
        with contextlib.closing(read_ahead(self._dataset.decode, indices, threads=threads, ahead=ahead)) as decoded:
            reader = copy.copy(self)  # several iterations may be in progress
            reader._dataset = replace(self._dataset, decoded=decoded)
            yield from Stored.batches(reader, places, seed)

    def with_images(self, images: Sequence[LabelledImage]) -> "StoredImages":
        """Return a dataset of other images, with the same options, augmentation and threads."""
        dataset = StoredImages(images, self._options, self._transform)
        dataset._decoding_threads = self._decoding_threads
        return dataset

    def rearranged(self, kept: Indices, other: Rows, taken: Indices) -> "StoredImages":
        """See ``Rearrangeable.rearranged``."""
        images = [self.images[index] for index in kept]
        if isinstance(other, StoredImages):
            images += [other.images[index] for index in taken]
        return self.with_images(images)

    def class_indices(self) -> list[int]:
        """See ``Rearrangeable.class_indices``."""
        return [image.label for image in self.images]

    def group_names(self) -> list[str]:
        """See ``Rearrangeable.group_names``."""
        return [image.group for image in self.images]

    @property
    def persons(self) -> NDArray[np.int64] | None:
        """See ``Samples.persons``."""
        if all(image.person is None for image in self.images):
            return None
        return hash_persons(image.person or "" for image in self.images)

    def sample_ids(self) -> list[str] | None:
        """See ``Task.sample_ids``. None if reading them took so long that the trainer would seem to hang."""
        ids = [image.content_id for image in self.images]
        return ids if all(ids) else None

    def digest(self) -> bytes:
        """Return a digest of the files' names, classes, sizes and modification times."""
        hasher = hashlib.sha256()
        for image in self.images:
            size_and_time = None
            if os.path.exists(image.path):
                status = os.stat(image.path)
                size_and_time = (status.st_size, status.st_mtime_ns)
            entry = ascii((image.path, image.label, size_and_time))
            hasher.update(entry.encode())
        return hasher.digest()


class ImageDatasets(NamedTuple):
    """A site's shard. ``identity`` is None if the images took too long to identify."""

    training: StoredImages
    validation: StoredImages
    notes: list[str]
    identity: SampleIdentity | None


def read_images(
    data: Data, classes: Sequence[str], *, transform: Transform | None = None, **options: Any
) -> tuple[StoredImages, StoredImages, list[str]]:
    """Return the training set, the validation set and the notes of a site's directory of images, for a custom task.

    See docs/reference/images.md.

    Args:
        data: The first argument of the task's factory.
        classes: The study's classes. Subdirectories are matched with them by name.
        transform: Augments a training image, which is float32 [3, size, size] from 0 to 1.
        **options: ``size``, ``bit_depth``, ``held_out``, ``group``, ``label`` and ``copies``, as for the built-in task.

    Raises:
        OperatorError: An option, the directory or an image is unusable.
    """
    settings = TaskSettings(options={**options, "classes": classes})
    datasets = load_datasets(data, parse_image_options(settings), transform)
    return datasets.training, datasets.validation, datasets.notes


def load_datasets(
    data: Data,
    options: ImageOptions,
    transform: Transform | None,
    mode: ReadMode = ReadMode.INFERRED,
    *,
    by_person: bool = False,
) -> ImageDatasets:
    """Return this site's shard. Raises OperatorError.

    In private training an unusable image gives only a warning, because an error would reveal the image.
    ``by_person`` if its privacy unit is the person of the dataset's ``id``.
    """
    if data.path is None:
        raise OperatorError("data: path is missing", remedy='set source = "images", and path to the directory')

    is_private = mode is not ReadMode.INFERRED
    if is_private and options.group is not None and not by_person:
        raise OperatorError(
            "the study has task.options.group, but at this site privacy.epsilon would protect one image, not all "
            "images of a patient",
            remedy='declare the patients\' column of the table of labels in node.toml, under this data: id = "COLUMN"',
        )

    query = LabelQuery(
        classes=options.classes,
        label=options.label or None,
        group=options.group,
        is_private=is_private,
        by_person=by_person,
    )
    listings = list_dataset(data, query)
    notes: list[str] = []
    all_training, all_validation = _split(listings, data, options, mode, notes)
    if all_training or not is_private:
        _require_enough_images(len(all_training), data)

    if mode is ReadMode.PRIVATE and data.shards > 1:
        notes.append(warning_line("one image can move others between shards, so privacy.epsilon does not hold"))
    if by_person:
        training = _select_persons(all_training, data, data.alpha)
        validation = _select_persons(all_validation, data, alpha=None)
    else:
        training = _select_shard(all_training, data)
        validation = all_validation[data.shard :: data.shards]

    notes += _check_images([*training, *validation], options, mode)
    present_labels = {image.label for image in training}
    absent_classes = [name for label, name in enumerate(options.classes) if label not in present_labels]
    if absent_classes:
        notes.append(f"no training image of {format_examples(absent_classes)}")
    if not validation:
        notes.append(warning_line("no image validates; add images, or a separate directory (held_out in node.toml)"))

    identity = None
    images = [*all_training, *all_validation]
    if images and images[0].content_id:
        group_source = listings[0].group_column or options.group or ""
        total = _count_patients(images) + listings[0].unlabelled
        identity = SampleIdentity(
            training=_keys(training, group_source),
            validation=_keys(validation, group_source),
            other_training=_other_keys(all_training, training, group_source),
            other_validation=_other_keys(all_validation, validation, group_source),
            group_source=group_source,
            has_declared_groups=ColumnMapping(data).is_id(group_source),
            has_validation_file=data.held_out is not None,
            selections=(Selection(training=_count_patients(all_training), total=total),),
        )
    return ImageDatasets(
        training=StoredImages(training, options, transform),
        validation=StoredImages(validation, options),
        notes=notes,
        identity=identity,
    )


def _select_shard(images: list[LabelledImage], data: Data) -> list[LabelledImage]:
    if not images:
        return []
    labels = np.array([image.label for image in images])
    shards = partition(labels, data.shards, data.alpha, data.seed)
    return [images[index] for index in shards[data.shard]]


def _select_persons(images: list[LabelledImage], data: Data, alpha: float | None) -> list[LabelledImage]:
    persons = hash_persons(image.person or "" for image in images)
    labels = np.array([image.label for image in images])
    return [images[index] for index in select_persons(persons, labels, data, alpha)]


def _count_patients(images: Sequence[LabelledImage]) -> int:
    return len({image.group or image.name for image in images})


def _keys(images: Sequence[LabelledImage], group_source: str) -> SampleKeys:
    rows = id_keys(image.content_id for image in images)
    if not group_source:
        return SampleKeys(rows=rows)
    return SampleKeys(rows=rows, groups=id_keys(image.group or image.name for image in images))


def _other_keys(images: list[LabelledImage], shard: list[LabelledImage], group_source: str) -> SampleKeys | None:
    """Return the keys of the images outside this site's shard; None if there are none."""
    own = set(shard)
    others = [image for image in images if image not in own]
    return _keys(others, group_source) if others else None


def _split(
    listings: Sequence[Listing], data: Data, options: ImageOptions, mode: ReadMode, notes: list[str]
) -> tuple[list[LabelledImage], list[LabelledImage]]:
    """Return the training images and the validation images of all shards. Adds to ``notes``."""
    images = _label_images(listings[0], options, mode, notes)
    notes += _describe_groups(images, data, mode)

    if data.held_out is None:
        has_groups = bool(listings[0].group_column or options.group)
        by_content = options.copies == "together" and not has_groups
        images = _identify(images, notes, is_required=by_content)
        keys = [image.content_id if by_content else image.group or image.name for image in images]
        mask = group_mask(keys, np.arange(len(images)), options.held_out, data.seed)

        may_move_image = not has_groups and not by_content and mode is ReadMode.INFERRED
        if may_move_image and not mask.any():
            mask[:1] = True  # the first image becomes the validation set
    else:
        held_out = _label_images(listings[1], options, mode, notes)
        if shared := _shared_groups(images, held_out):
            text = f"{data.path} and {data.held_out} have the same groups: {format_examples(shared)}"
            _report(DataError(text), mode, notes)
        mask = np.arange(len(images) + len(held_out)) >= len(images)
        images = _identify(images + held_out, notes, is_required=False)

    training = [image for image, is_held_out in zip(images, mask, strict=True) if not is_held_out]
    validation = [image for image, is_held_out in zip(images, mask, strict=True) if is_held_out]
    return training, _check_shared_copies(training, validation, options, mode, notes)


def _report(error: DataError, mode: ReadMode, notes: list[str]) -> None:
    """Raise an error, or in private training add it to ``notes``."""
    if mode is not ReadMode.PRIVATE:
        raise error
    notes.append(warning_line(str(error)))


def _describe_groups(images: Sequence[LabelledImage], data: Data, mode: ReadMode) -> list[str]:
    has_groups = any(image.group for image in images)
    ungrouped = "" if has_groups else describe_patients([image.name for image in images])
    has_persons = any(image.person for image in images)
    if mode is not ReadMode.INFERRED and not has_persons and (has_groups or ungrouped):
        return [warning_line("privacy.epsilon protects one image, not all images of a patient")]

    doubt = ungrouped or describe_few_groups([image.group for image in images])
    if doubt and data.held_out is None:
        return [warning_line(doubt)]
    return []


def _identify(images: list[LabelledImage], notes: list[str], *, is_required: bool) -> list[LabelledImage]:
    """Return the images with their IDs, and add their copies to ``notes``. Raises DataError."""
    timeout_s = SPLIT_ID_TIMEOUT_S if is_required else ID_TIMEOUT_S
    ids = read_ids([image.path for image in images], timeout_s)
    if ids is not None:
        notes += describe_copies([image.name for image in images], ids, [image.label for image in images])
        return [image._replace(content_id=content_id) for image, content_id in zip(images, ids, strict=True)]

    text = f"copies can't be found, because comparing the images takes over {timeout_s:g} s; use a faster disk"
    if is_required:
        raise DataError(f'{text}, or a study with task.options.group or copies = "separate"', "other")
    notes.append(warning_line(text))
    return images


def _check_shared_copies(
    training: list[LabelledImage],
    validation: list[LabelledImage],
    options: ImageOptions,
    mode: ReadMode,
    notes: list[str],
) -> list[LabelledImage]:
    """Warn of the validation images that are copies of training images. Return the images that validate."""
    trained = {image.content_id for image in training if image.content_id}
    shared = [image.name for image in validation if image.content_id in trained]
    if not shared:
        return validation

    text = f"{len(shared)} validation images are copies of training images ({format_examples(shared, limit=3)})"
    if options.copies != "together":
        text += '; remove them, or set task.options.copies = "together"'
    elif mode is ReadMode.INFERRED:
        text += ", and are left out"
        validation = [image for image in validation if image.content_id not in trained]
    else:  # with privacy, no image may affect another
        text += "; remove them"
    notes.append(warning_line(text))
    return validation


def _shared_groups(training: list[LabelledImage], validation: list[LabelledImage]) -> list[str]:
    training_groups = {image.group for image in training if image.group}
    return sorted(training_groups.intersection(image.group for image in validation))


def _require_enough_images(training_count: int, data: Data) -> None:
    """Raise SmallCohortError unless each shard can have a training image."""
    if training_count >= data.shards:
        return

    shard_noun = "shards" if data.shards > 1 else "shard"
    raise SmallCohortError(
        f"{data.path}: the split gives {training_count} training images, too few for {data.shards} {shard_noun}; it "
        "needs more labeled images or groups, or a separate directory (held_out in node.toml)"
    )


def _label_images(listing: Listing, options: ImageOptions, mode: ReadMode, notes: list[str]) -> list[LabelledImage]:
    """Return the listed images of the study's classes. Adds to ``notes``."""
    notes += listing.notes
    notes += [warning_line(f"{text}; {LAYOUT_REMEDY}") for text in listing.objections]
    for text in listing.errors:
        _report(DataError(text), mode, notes)

    root = listing.root
    names = [image.class_name for image in listing.images]
    labels = class_indices(names, options.classes)
    unknown = sorted({name for name, label in zip(names, labels, strict=True) if label < 0})
    if unknown:
        text = (
            f"{root}: the study has no class {format_examples(unknown)}, only {format_examples(options.classes)}, so "
            "its images can't be used; remove them, map it with values.class in node.toml, or list it in a new study"
        )
        _report(DataError(text, "unknown-class"), mode, notes)

    images = []
    for image, label in zip(listing.images, labels, strict=True):
        if label < 0:
            continue

        name = canonical(image.file)
        group = image.group
        if options.group is not None and not listing.group_column:
            try:
                group = find_group(root, name, options.group)
            except DataError as error:
                _report(error, mode, notes)
                continue
        path = os.path.join(root, image.file)
        images.append(LabelledImage(path=path, label=label, group=group, name=name, person=image.person))
    return images


def _check_images(images: Sequence[LabelledImage], options: ImageOptions, mode: ReadMode) -> list[str]:
    """Decode the images, and return notes. Raises DataError for an unusable image, unless training is private."""
    survey = survey_images([Path(image.path) for image in images], options.bit_depth)

    notes: list[str] = []
    if survey.errors:
        if mode is not ReadMode.PRIVATE:
            raise DataError(survey.error_text)
        notes.append(warning_line(f"{survey.error_text}. They contribute nothing"))
    if survey.count < len(images):
        notes.append(f"{survey.count} of {len(images)} images were checked; the others are when they are used")
    return notes + survey.depth_warnings(options.bit_depth)
