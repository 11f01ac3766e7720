"""Drafts a study of images from the directories that are available."""

import contextlib
import hashlib
import math
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from safetensors import SafetensorError, safe_open

from appliance.aggregation.model_description import DESCRIPTION_KEY
from appliance.aggregation.model_schema import SCHEMA_KEY
from appliance.cli.jobs.job import Caller, Inputs
from appliance.cli.scaffold.draft import Draft, short_path
from appliance.cli.scaffold.draft_job import DraftJob
from appliance.cli.scaffold.from_code import render_plugin
from appliance.cli.scaffold.label import order_classes
from appliance.cli.scaffold.study_text import Target, pair, render
from appliance.common.errors import OperatorError
from appliance.config.image_options import NOT_SAFETENSORS
from appliance.protocol.settings import IMAGE_TASK, Data, Training
from appliance.trainer.images.decoding import survey_images
from appliance.trainer.images.directory import class_indices, class_names, format_examples, list_images

_MIN_IMAGES_PER_ROUND = 800
"""About 20 steps. With fewer, early stopping ends a study before BatchNorm's running statistics are usable."""
_MAX_EPOCHS = 10
_DEFAULT_ARCHITECTURE = "resnet18"
_EXPORT_WARNING = (
    "--weights names a study's model, so images that trained it may validate this study. Keep that study's held_out "
    "and group, or name the file as initial, which leaves them out."
)


@dataclass(frozen=True, slots=True)
class ImageChoices:
    """The user's choices. With ``has_code``, the study gets a PyTorch task to edit instead of the built-in one."""

    classes: Sequence[str] = ()
    architecture: str | None = None
    weights: Path | None = None
    size: int | None = None
    group: str | None = None
    freeze: bool = False
    has_code: bool = False


class ImageDraftJob(DraftJob, frozen=True):
    choices: ImageChoices
    code_dir: Path | None

    @property
    def inputs(self) -> Inputs:
        images = Inputs.of_data(self.datasets)
        if self.choices.weights is None:
            return images
        return Inputs(paths=(*images.paths, self.choices.weights))

    def template_files(self) -> dict[Path, str]:
        if not self.choices.has_code:
            return {}
        file, source, _ = render_plugin(self.name, "pytorch_images", self.code_dir or Path())
        return {file: source}

    def run(self, _: Caller) -> Draft:
        return draft_from_images(self.name, self.datasets, self.choices, self.code_dir, self.target)


@dataclass(frozen=True, slots=True)
class _Images:
    """The images in the directories of all sites.

    Attributes:
        classes: the class names, in the study's order.
        max_site_images: the largest number of images that a site has in one directory; at least 1.
        report: the report's lines about each directory.
    """

    paths: list[Path]
    classes: list[str]
    max_site_images: int
    report: list[tuple[str, str]]


def draft_from_images(
    name: str, sites: Sequence[Data], choices: ImageChoices, code_dir: Path | None, target: Target
) -> Draft:
    """Draft a study that suits the directories of all ``sites``. Raises OperatorError."""
    if not target.has_protocol_3 and not choices.has_code:
        raise OperatorError("images need protocol 3; once all members are upgraded: p2pfl-node member finalize")

    images = _find_images(sites, choices.classes)
    shown_classes = format_examples(images.classes, limit=20)
    if len(images.classes) == 2:
        shown_classes += " (positive)"
    report = [*images.report, ("classes", shown_classes)]

    warnings = []
    survey = survey_images(images.paths, bit_depth=16)
    if survey.errors:
        warnings.append(survey.error_text)
    if survey.peak > 1:
        report.append(("bit depth", f"{survey.bit_depth}: the largest value in 16-bit images is {survey.peak:g}"))

    options = _render_options(choices, images.classes, survey.bit_depth)
    if choices.has_code:
        file, _, task = render_plugin(name, "pytorch_images", code_dir or Path())
        report.append(("code", f"{short_path(file)}: a small CNN; replace network with your own"))
    else:
        task = pair("name", IMAGE_TASK)
        options += _render_model(choices, code_dir)
        if choices.weights and _is_export(choices.weights):
            warnings.append(_EXPORT_WARNING)
        report.append(("model", _describe_model(choices)))

    training = _choose_training(choices, images.max_site_images)
    text = render(name, task + options, training, watch="loss", target=target)
    copied = {} if choices.classes else {"classes": images.classes}
    return Draft(text=text, report=report, warnings=warnings, copied=copied)


def _directories(sites: Sequence[Data]) -> Iterator[tuple[Data, Path]]:
    """Yield each directory of training or validation images, after the dataset that it belongs to."""
    for data in sites:
        if data.path:
            yield data, data.path
        if data.held_out:
            yield data, data.held_out


def _find_images(sites: Sequence[Data], given_classes: Sequence[str]) -> _Images:
    """List the images of all sites, and infer their classes unless the user has given them. Raises OperatorError."""
    report = list[tuple[str, str]]()
    paths = list[Path]()
    classes = [*given_classes]
    total_counts = Counter[str]()
    max_site_images = 1
    for data, root in _directories(sites):
        directory = list_images(root)
        counts = Counter(class_names(directory.files, data))
        names = list(counts)

        indices = class_indices(names, classes)
        unknown = [name for name, index in zip(names, indices, strict=True) if index < 0]
        if unknown and given_classes:
            raise OperatorError(f"{root} also has the class {format_examples(unknown)}; add it with --class")
        classes += unknown
        for name, index in zip(names, class_indices(names, classes), strict=True):
            total_counts[classes[index]] += counts[name]

        report.append(("images", f"{short_path(root)}, {len(directory.files)} images in {len(names)} classes"))
        report += [("", note) for note in directory.notes]
        max_site_images = max(max_site_images, len(directory.files) // data.shards)
        paths += [root / file for file in directory.files]

    if len(classes) < 2:
        raise OperatorError(f"the only class here is {format_examples(classes)}; name those of all sites with --class")
    if not given_classes:
        classes = order_classes(total_counts)
    return _Images(paths=paths, classes=classes, max_site_images=max_site_images, report=report)


def _choose_training(choices: ImageChoices, max_site_images: int) -> Training:
    is_fine_tuning = choices.weights is not None and not choices.freeze
    learning_rate = 0.0003 if is_fine_tuning else 0.001
    needed_epochs = math.ceil(_MIN_IMAGES_PER_ROUND / max_site_images)
    return Training(learning_rate=learning_rate, epochs=min(_MAX_EPOCHS, needed_epochs), batch_size=32)


def _describe_model(choices: ImageChoices) -> str:
    architecture = choices.architecture or _DEFAULT_ARCHITECTURE
    if choices.weights:
        return f"{architecture}, pretrained ({choices.weights.name})"
    return f"{architecture}, untrained; see --weights"


def _is_export(weights: Path) -> bool:
    """Return whether a file of weights is a study's model. False for a damaged file, which the trainer reports."""
    with contextlib.suppress(SafetensorError), safe_open(weights, "numpy") as file:
        metadata = file.metadata() or {}
        return SCHEMA_KEY in metadata or DESCRIPTION_KEY in metadata
    return False


def _render_options(choices: ImageChoices, classes: Sequence[str], bit_depth: int) -> str:
    default_size = 64 if choices.has_code else 224
    group_note = "keeps a patient's images together: a regular expression for the ID in the relative path"
    return "".join(
        [
            "\n[task.options]\n",
            pair("classes", [*classes], "subdirectories are matched with them by name"),
            pair("size", choices.size or default_size, "each image is resized to a square"),
            pair("bit_depth", bit_depth, 'in use in 16-bit images, or "min-max"'),
            pair("held_out", 0.2, "the fraction of images for validation"),
            pair("group", choices.group or "patient[0-9]+", group_note, is_active=choices.group is not None),
        ]
    )


def _render_model(choices: ImageChoices, code_dir: Path | None) -> str:
    text = pair("architecture", choices.architecture or _DEFAULT_ARCHITECTURE, "one of torchvision's classifiers")
    text += pair("augment", ["crop"], "also: flip, vertical-flip, rotate, color")
    text += pair("freeze", choices.freeze, "train only the last layer")
    if choices.weights is None:
        return text

    path = choices.weights.parent.resolve() / choices.weights.name  # a model cache's file is a link
    if code_dir is None or not path.is_relative_to(code_dir.resolve()):
        where = code_dir or "the directory studies.code of node.toml, which is not set (init --task-folder sets it)"
        raise OperatorError(f"--weights: each site needs the file in {where}; put it there, and give that path")

    digest = _weights_digest(path)
    name = path.relative_to(code_dir.resolve()).as_posix()
    text += pair("weights", name, "each site has it in studies.code")
    text += "\n[task.files]\n"
    text += pair(name, digest)
    return text


def _weights_digest(path: Path) -> str:
    """Return the digest of a safetensors file. Raises OperatorError for any other file."""
    try:
        with path.open("rb") as file:
            start = file.read(9)
            file.seek(0)
            file_hash = hashlib.file_digest(file, "sha256").hexdigest()
    except OSError as error:
        raise OperatorError(f"--weights: {path} can't be read ({error.strerror})") from None

    is_safetensors = start[8:] == b"{"  # a JSON header follows the 8 bytes of its length
    if not is_safetensors:
        raise OperatorError(f"--weights: {path} {NOT_SAFETENSORS}")
    return f"sha256:{file_hash}"
