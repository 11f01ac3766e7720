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
_ID_BLOCKS, _ID_BLOCK_BYTES = 32, 4096


class LabelledImage(NamedTuple):
    """An image file. Those with the same ``group`` are on the same side of the split."""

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
        pixels = torch.from_numpy(read_image(Path(image.path), self.options.size, self.options.bit_depth)[0])
        return self.transform(pixels) if self.transform else pixels, image.label


class StoredImages(Stored):
    """Images as float32 [3, size, size] from 0 to 1, with their class indices."""

    def __init__(
        self, images: Sequence[LabelledImage], options: ImageOptions, transform: Transform | None = None
    ) -> None:
        super().__init__(_Decoder(images, options, transform))
        self.images, self._ids = images, list[str]()

    def sample_ids(self) -> list[str] | None:
        """See ``Task.sample_ids``. None if reading them takes so long that the trainer would seem to hang."""
        deadline = time.monotonic() + ID_TIMEOUT_S
        for image in self.images[len(self._ids) :]:
            if time.monotonic() > deadline:
                return None
            self._ids.append(image_id(image.path))
        return self._ids

    def digest(self) -> bytes:
        """Return a digest of the files' names, classes, sizes and modification times."""
        hasher = hashlib.sha256()
        for path, label, *_ in self.images:
            status = os.stat(path) if os.path.exists(path) else None
            hasher.update(ascii((path, label, status and (status.st_size, status.st_mtime_ns))).encode())
        return hasher.digest()


def image_id(path: str) -> str:
    """Identify a file under any name, by its size and evenly spaced blocks. Reading all of it would be slow."""
    if not os.path.isfile(path):  # opening a pipe would block
        return path
    try:
        with open(path, "rb") as file:
            size = os.fstat(file.fileno()).st_size
            starts = range(0, size, max(_ID_BLOCK_BYTES, size // _ID_BLOCKS))
            blocks = b"".join(os.pread(file.fileno(), _ID_BLOCK_BYTES, start) for start in starts)
    except OSError:
        return path  # decoding reports it
    return f"{size} {hashlib.sha256(blocks).hexdigest()}"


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
    return load_datasets(data, parse_image_options(TaskSettings(options={**options, "classes": classes})), transform)


def load_datasets(
    data: Data, options: ImageOptions, transform: Transform | None, mode: ReadMode = ReadMode.INFERRED
) -> tuple[StoredImages, StoredImages, list[str]]:
    """Like ``read_images``. In private training an unusable image gives only a warning: an error would reveal it."""
    if data.path is None:
        raise OperatorError('data: path is missing; set source = "images", and path to the directory')
    notes: list[str] = []
    training = _list_labelled(data.path, data, options, mode, notes)
    if data.held_out is not None:
        validation = _list_labelled(data.held_out, data, options, mode, notes)
        if options.group and (both := {each.group for each in training} & {each.group for each in validation}):
            raise DataError(f"{data.path} and {data.held_out} have the same groups: {format_examples(sorted(both))}")
    else:
        mask = group_mask([each.group for each in training], np.arange(len(training)), options.held_out, data.seed)
        if not mask.any() and options.group is None and mode is ReadMode.INFERRED:
            mask[:1] = True
        validation = [each for each, is_held_out in zip(training, mask, strict=True) if is_held_out]
        training = [each for each, is_held_out in zip(training, mask, strict=True) if not is_held_out]
    if min(len(training), len(validation)) < data.shards:
        raise DataError(
            f"{data.path}: the split gives {len(training)} training and {len(validation)} validation images, too few "
            f"for {data.shards} shard{'s' * (data.shards > 1)}; it needs more {'groups' if options.group else 'images'}"
            ", or a separate directory (held_out in node.toml)",
            "other",
        )
    if mode is ReadMode.PRIVATE and data.shards > 1:
        notes.append(warning_line("one image can move others between shards, so privacy.epsilon does not hold"))
    shard = partition(np.array([each.label for each in training]), data.shards, data.alpha, data.seed)[data.shard]
    training, validation = [training[index] for index in shard], validation[data.shard :: data.shards]
    notes += _check_images([*training, *validation], options, mode)
    if absent := sorted(set(range(len(options.classes))) - {each.label for each in training}):
        notes.append(f"no training image of {format_examples([options.classes[index] for index in absent])}")
    return StoredImages(training, options, transform), StoredImages(validation, options), notes


def _list_labelled(
    root: Path, data: Data, options: ImageOptions, mode: ReadMode, notes: list[str]
) -> list[LabelledImage]:
    directory = list_images(root)
    notes += directory.notes
    names = class_names(directory.files, data)
    labels = class_indices(names, options.classes)
    if unknown := sorted({name for name, label in zip(names, labels, strict=True) if label < 0}):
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
            images.append(LabelledImage(os.path.join(root, file), label, group))
    return images


def _find_group(root: Path, file: str, pattern: str) -> str:
    match = re.search(pattern, file)
    if group := match and ("/".join(filter(None, match.groups())) if match.re.groups else match[0]):
        return group
    raise DataError(f"{root}: task.options.group finds no patient in {format_examples([file])}; rename the file")


def _check_images(images: Sequence[LabelledImage], options: ImageOptions, mode: ReadMode) -> list[str]:
    survey, notes = survey_images([Path(each.path) for each in images], options.bit_depth), list[str]()
    if survey.errors and mode is not ReadMode.PRIVATE:
        raise DataError(survey.error_text)
    if survey.errors:
        notes.append(warning_line(f"{survey.error_text}. They contribute nothing"))
    if survey.count < len(images):
        notes.append(f"{survey.count} of {len(images)} images were checked; the others are when they are used")
    return notes + survey.depth_warnings(options.bit_depth)
