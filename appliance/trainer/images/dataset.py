"""A site's training set and validation set of images, which are read from disk for each batch."""

import hashlib
import os
import re
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from appliance.common.data_problems import DataError
from appliance.common.errors import OperatorError
from appliance.config.image_options import ImageOptions, parse_image_options
from appliance.protocol.settings import Data, TaskSettings
from appliance.tables.read_mode import ReadMode
from appliance.tables.report_lines import warning_line
from appliance.trainer.datasets.sample_datasets import Stored
from appliance.trainer.datasets.shards import partition
from appliance.trainer.images.decoding import read_image, survey_images
from appliance.trainer.images.directory import canonical, class_indices, class_names, format_examples, list_images
from appliance.trainer.tabular.holdout_split import group_mask

Transform = Callable[[Tensor], Tensor]
ID_TIMEOUT_S = 60.0
_ID_BLOCKS = 32
_ID_BLOCK_BYTES = 4096


class LabelledImage(NamedTuple):
    """An image file. Images with the same ``group`` are on the same side of the split."""

    path: str
    label: int
    group: str


@dataclass(frozen=True, slots=True)
class _Decoder:
    images: Sequence[LabelledImage]
    options: ImageOptions
    transform: Transform | None

    def __len__(self) -> int:
        return len(self.images)

    def __getitem__(self, index: int) -> tuple[Tensor, int]:
        image = self.images[index]
        array, _ = read_image(Path(image.path), self.options.size, self.options.bit_depth)
        pixels = torch.from_numpy(array)
        if self.transform:
            pixels = self.transform(pixels)
        return pixels, image.label


class StoredImages(Stored):
    """Images as float32 [3, size, size] from 0 to 1, with their class indices."""

    def __init__(
        self, images: Sequence[LabelledImage], options: ImageOptions, transform: Transform | None = None
    ) -> None:
        super().__init__(_Decoder(images=images, options=options, transform=transform))
        self.images = images
        self._ids: list[str] = []

    def sample_ids(self) -> list[str] | None:
        """See ``Task.sample_ids``. None if reading them takes so long that the trainer would seem to hang."""
        deadline = time.monotonic() + ID_TIMEOUT_S
        unread_images = self.images[len(self._ids) :]
        for image in unread_images:
            if time.monotonic() > deadline:
                return None
            self._ids.append(image_id(image.path))
        return self._ids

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


def image_id(path: str) -> str:
    """Identify a file under any name, by its size and evenly spaced blocks. Reading all of it would be slow."""
    if not os.path.isfile(path):  # opening a pipe would block
        return path

    try:
        with open(path, "rb") as file:
            size = os.fstat(file.fileno()).st_size
            stride = max(_ID_BLOCK_BYTES, size // _ID_BLOCKS)
            starts = range(0, size, stride)
            blocks = b"".join(os.pread(file.fileno(), _ID_BLOCK_BYTES, start) for start in starts)
    except OSError:
        return path  # decoding reports it

    digest = hashlib.sha256(blocks).hexdigest()
    return f"{size} {digest}"


def read_images(
    data: Data, classes: Sequence[str], *, transform: Transform | None = None, **options: Any
) -> tuple[StoredImages, StoredImages, list[str]]:
    """Return the training set, the validation set and the notes of a site's directory of images, for a custom task.

    Args:
        classes: the study's classes. Subdirectories are matched with them by name.
        transform: augments a training image, float32 [3, size, size] from 0 to 1.
        options: ``size``, ``bit_depth``, ``held_out`` and ``group``, as for the built-in task.

    Raises:
        OperatorError: an option, the directory or an image is unusable.
    """
    settings = TaskSettings(options={**options, "classes": classes})
    return load_datasets(data, parse_image_options(settings), transform)


def load_datasets(
    data: Data, options: ImageOptions, transform: Transform | None, mode: ReadMode = ReadMode.INFERRED
) -> tuple[StoredImages, StoredImages, list[str]]:
    """Return the training set, the validation set and the notes of this site's shard. Raises OperatorError.

    In private training an unusable image gives only a warning, because an error would reveal the image.
    """
    if data.path is None:
        raise OperatorError('data: path is missing; set source = "images", and path to the directory')

    training, notes = _list_labelled(data.path, data, options, mode)
    if data.held_out is None:
        training, validation = _split_by_group(training, options, mode, data.seed)
    else:
        validation, validation_notes = _list_labelled(data.held_out, data, options, mode)
        notes += validation_notes
        if options.group:
            _require_separate_groups(training, validation, data)
    _require_enough_images(len(training), len(validation), data, options)

    if mode is ReadMode.PRIVATE and data.shards > 1:
        notes.append(warning_line("one image can move others between shards, so privacy.epsilon does not hold"))
    labels = np.array([image.label for image in training])
    shards = partition(labels, data.shards, data.alpha, data.seed)
    training = [training[index] for index in shards[data.shard]]
    validation = validation[data.shard :: data.shards]

    notes += _check_images([*training, *validation], options, mode)
    present_labels = {image.label for image in training}
    absent_classes = [name for label, name in enumerate(options.classes) if label not in present_labels]
    if absent_classes:
        notes.append(f"no training image of {format_examples(absent_classes)}")
    return StoredImages(training, options, transform), StoredImages(validation, options), notes


def _split_by_group(
    images: Sequence[LabelledImage], options: ImageOptions, mode: ReadMode, seed: int
) -> tuple[list[LabelledImage], list[LabelledImage]]:
    """Return the training images and the validation images."""
    groups = [image.group for image in images]
    mask = group_mask(groups, np.arange(len(images)), options.held_out, seed)
    may_move_image = options.group is None and mode is ReadMode.INFERRED
    if may_move_image and not mask.any():
        mask[:1] = True  # the first image becomes the validation set

    training = [image for image, is_held_out in zip(images, mask, strict=True) if not is_held_out]
    validation = [image for image, is_held_out in zip(images, mask, strict=True) if is_held_out]
    return training, validation


def _require_separate_groups(training: list[LabelledImage], validation: list[LabelledImage], data: Data) -> None:
    training_groups = {image.group for image in training}
    validation_groups = {image.group for image in validation}
    if shared := sorted(training_groups & validation_groups):
        raise DataError(f"{data.path} and {data.held_out} have the same groups: {format_examples(shared)}")


def _require_enough_images(training_count: int, validation_count: int, data: Data, options: ImageOptions) -> None:
    """Raise DataError unless each shard can have a training image and a validation image."""
    if min(training_count, validation_count) >= data.shards:
        return

    shard_noun = "shards" if data.shards > 1 else "shard"
    lacking = "groups" if options.group else "images"
    raise DataError(
        f"{data.path}: the split gives {training_count} training and {validation_count} validation images, too few "
        f"for {data.shards} {shard_noun}; it needs more {lacking}, or a separate directory (held_out in node.toml)",
        "other",
    )


def _list_labelled(
    root: Path, data: Data, options: ImageOptions, mode: ReadMode
) -> tuple[list[LabelledImage], list[str]]:
    """Return the images of the study's classes below ``root``, and notes on the files that are left out."""
    directory = list_images(root)
    notes = list(directory.notes)
    names = class_names(directory.files, data)
    labels = class_indices(names, options.classes)

    unknown = sorted({name for name, label in zip(names, labels, strict=True) if label < 0})
    if unknown:
        text = (
            f"{root}: the study has no class {format_examples(unknown)}, only {format_examples(options.classes)}; "
            "rename or move the directory, map it with values.class in node.toml, or list it in a new study"
        )
        if mode is not ReadMode.PRIVATE:
            raise DataError(text, "unknown-class")
        notes.append(warning_line(f"{text}. Its images are left out"))

    images = []
    for file, label in zip(directory.files, labels, strict=True):
        if label >= 0:
            name = canonical(file)
            group = name if options.group is None else _find_group(root, name, options.group)
            images.append(LabelledImage(path=os.path.join(root, file), label=label, group=group))
    return images, notes


def _find_group(root: Path, file: str, pattern: str) -> str:
    """Return what the pattern captures in a file's path, or the whole match if the pattern has no capturing group."""
    match = re.search(pattern, file)
    if match is None:
        group = ""
    elif match.re.groups:
        group = "/".join([captured for captured in match.groups() if captured])
    else:
        group = match[0]

    if not group:
        raise DataError(f"{root}: task.options.group finds no patient in {format_examples([file])}; rename the file")
    return group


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
