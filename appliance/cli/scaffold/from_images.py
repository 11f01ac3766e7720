"""Drafts a study of images from the directories that are available."""

import contextlib
import hashlib
import math
from collections import Counter
from collections.abc import Sequence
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

_MIN_IMAGES_PER_ROUND, _MAX_EPOCHS = 800, 10
"""About 20 steps. With fewer, early stopping ends a study before BatchNorm's running statistics are usable."""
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


def draft_from_images(
    name: str, sites: Sequence[Data], choices: ImageChoices, code_dir: Path | None, target: Target
) -> Draft:
    """Draft a study that suits the directories of all ``sites``. Raises OperatorError."""
    if not target.has_protocol_3 and not choices.has_code:
        raise OperatorError("images need protocol 3; once all members are upgraded: p2pfl-node member finalize")
    report, warnings, paths = list[tuple[str, str]](), list[str](), list[Path]()
    classes, counts, largest = [*choices.classes], Counter[str](), 0
    for data, root in [(site, path) for site in sites for path in (site.path, site.held_out) if path]:
        directory = list_images(root)
        found = Counter(class_names(directory.files, data))
        unknown = [each for each, index in zip(found, class_indices([*found], classes), strict=True) if index < 0]
        if unknown and choices.classes:
            raise OperatorError(f"{root} also has the class {format_examples(unknown)}; add it with --class")
        classes += unknown
        for count, index in zip(found.values(), class_indices([*found], classes), strict=True):
            counts[classes[index]] += count
        report.append(("images", f"{short_path(root)}, {len(directory.files)} images in {len(found)} classes"))
        report += [("", note) for note in directory.notes]
        largest = max(largest, len(directory.files) // data.shards, 1)
        paths += [root / file for file in directory.files]
    if len(classes) < 2:
        raise OperatorError(f"the only class here is {format_examples(classes)}; name those of all sites with --class")
    classes = classes if choices.classes else order_classes(counts)
    report.append(("classes", format_examples(classes, limit=20) + " (positive)" * (len(classes) == 2)))
    survey = survey_images(paths, 16)
    warnings += [survey.error_text] if survey.errors else []
    if survey.peak > 1:
        report.append(("bit depth", f"{survey.bit_depth}: the largest value in 16-bit images is {survey.peak:g}"))
    group = "keeps a patient's images together: a regular expression for the ID in the relative path"
    options = "".join(
        [
            "\n[task.options]\n",
            pair("classes", [*classes], "subdirectories are matched with them by name"),
            pair("size", choices.size or (64 if choices.has_code else 224), "each image is resized to a square"),
            pair("bit_depth", survey.bit_depth, 'in use in 16-bit images, or "min-max"'),
            pair("held_out", 0.2, "the fraction of images for validation"),
            pair("group", choices.group or "patient[0-9]+", group, is_active=choices.group is not None),
        ]
    )
    if choices.has_code:
        file, _, task = render_plugin(name, "pytorch_images", code_dir or Path())
        report.append(("code", f"{short_path(file)}: a small CNN; replace network with your own"))
    else:
        task, options = pair("name", IMAGE_TASK), options + _render_model(choices, code_dir)
        warnings += [_EXPORT_WARNING] if choices.weights and _is_export(choices.weights) else []
        start = f"pretrained ({choices.weights.name})" if choices.weights else "untrained; see --weights"
        report.append(("model", f"{choices.architecture or 'resnet18'}, {start}"))
    rate = 0.0003 if choices.weights and not choices.freeze else 0.001
    epochs = min(_MAX_EPOCHS, math.ceil(_MIN_IMAGES_PER_ROUND / largest))
    text = render(name, task + options, Training(rate, epochs, batch_size=32), "loss", target)
    return Draft(text, report, warnings, {} if choices.classes else {"classes": classes})


def _is_export(weights: Path) -> bool:
    with contextlib.suppress(SafetensorError), safe_open(weights, "numpy") as file:  # the trainer reports a damaged one
        return not {SCHEMA_KEY, DESCRIPTION_KEY}.isdisjoint(file.metadata() or ())
    return False


def _render_model(choices: ImageChoices, code_dir: Path | None) -> str:
    text = pair("architecture", choices.architecture or "resnet18", "one of torchvision's classifiers")
    text += pair("augment", ["crop"], "also: flip, vertical-flip, rotate, color")
    text += pair("freeze", choices.freeze, "train only the last layer")
    if choices.weights is None:
        return text
    path = choices.weights.parent.resolve() / choices.weights.name  # a model cache's file is a link
    if code_dir is None or not path.is_relative_to(code_dir.resolve()):
        where = code_dir or "the directory studies.code of node.toml, which is not set (init --task-folder sets it)"
        raise OperatorError(f"--weights: each site needs the file in {where}; put it there, and give that path")
    try:
        with path.open("rb") as file:
            is_safetensors = file.read(9)[8:] == b"{"
            file.seek(0)
            digest = f"sha256:{hashlib.file_digest(file, 'sha256').hexdigest()}"
    except OSError as error:
        raise OperatorError(f"--weights: {path} can't be read ({error.strerror})") from None
    if not is_safetensors:
        raise OperatorError(f"--weights: {path} {NOT_SAFETENSORS}")
    name = path.relative_to(code_dir.resolve()).as_posix()
    return f"{text}{pair('weights', name, 'each site has it in studies.code')}\n[task.files]\n{pair(name, digest)}"
