"""Schema and validation of the image task's ``task.options``."""

import re
import unicodedata
from typing import Annotated, Literal

import msgspec
from msgspec import UNSET, Meta, UnsetType

from appliance.common.config_errors import format_validation_error
from appliance.common.errors import OperatorError
from appliance.protocol.model_metadata import MAX_CLASSES
from appliance.protocol.settings import Section, TaskSettings
from appliance.task_types.threshold import Threshold, validate_threshold

Augmentation = Literal["crop", "flip", "vertical-flip", "rotate", "color"]
BatchNormMode = Literal["frozen", "adaptive"]
BitDepth = Annotated[int, Meta(ge=8, le=16)] | Literal["min-max"]
DEFAULT_ARCHITECTURE = "resnet18"
NOT_SAFETENSORS = (
    "is not a safetensors file. A .pt or .pth file is a pickle, which no site loads; convert a state dict that you "
    "trust: "
    'python -c "import torch, safetensors.torch as s; s.save_file({k: v.contiguous().clone() for k, v in '
    "torch.load('IN.pth', 'cpu', weights_only=True).items()}, 'OUT.safetensors')\""
)


class ImageOptions(Section, frozen=True):
    """The table ``task.options`` of a study of images.

    Attributes:
        classes: the names of the class directories, or the values in a table of labels.
        architecture: the name of one of torchvision's classification models.
        weights: a safetensors file with pretrained weights, which ``task.files`` pins.
        freeze: whether only the last layer is trained.
        size: the height and width to which each image is resized.
        bit_depth: the bits in use in images of more than 8 bits; ``min-max`` stretches each to its own range.
        held_out: the fraction of a site's images used for validation.
        group: a regular expression that finds the patient in an image's relative path, or the patients' column in a
            table of labels.
        label: the classes' column in a table of labels.
        copies: with ``together``, an image's content decides its side of the split, and otherwise its path. A study
            file's default is ``together``; only stored studies lack the key.
        batch_norm: ``frozen`` normalizes with the initial model's running statistics, also in training. ``adaptive``
            estimates them again in each round, and is the default.
        threshold: the probability from which the second of two classes is predicted. The default is the likelier class.
        last_layer: ``computed`` derives the last layer from summed statistics, before any training. Only stored studies
            have ``lda``, which means the same.
    """

    classes: Annotated[tuple[Annotated[str, Meta(min_length=1)], ...], Meta(min_length=2, max_length=MAX_CLASSES)]
    architecture: str = DEFAULT_ARCHITECTURE
    weights: str | None = None
    freeze: bool = False
    size: Annotated[int, Meta(ge=16, le=2048)] = 224
    augment: tuple[Augmentation, ...] = ()
    bit_depth: BitDepth = 16
    held_out: Annotated[float, Meta(gt=0, lt=1)] = 0.2
    group: str | None = None
    label: Annotated[str, Meta(min_length=1)] | UnsetType = UNSET
    copies: Literal["together", "separate"] | UnsetType = UNSET
    batch_norm: BatchNormMode | UnsetType = UNSET
    threshold: Threshold | UnsetType = UNSET
    last_layer: Literal["computed", "lda"] | UnsetType = UNSET


def has_batch_norm(architecture: str) -> bool:
    """Return whether one of torchvision's classifiers has BatchNorm, without importing PyTorch."""
    if architecture.startswith("vgg"):
        return architecture.endswith("_bn")
    return not architecture.startswith(("alexnet", "convnext", "squeezenet", "swin", "vit_"))


def has_linear_last_layer(architecture: str) -> bool:
    """Return whether one of torchvision's classifiers ends with a linear layer that has a bias."""
    return not architecture.startswith(("maxvit", "squeezenet"))


def parse_image_options(task: TaskSettings) -> ImageOptions:
    """Return a task's validated options. Raises OperatorError."""
    try:
        options = msgspec.convert(task.options, ImageOptions)
        re.compile(options.group or "")
    except msgspec.ValidationError as error:
        problem = format_validation_error(error, task.options, ImageOptions)
        raise OperatorError(f"task.options.{problem}") from None
    except (re.error, OverflowError, RecursionError, ValueError) as error:
        raise OperatorError(f"task.options.group: is not a regular expression ({error})") from None

    distinct_classes = {unicodedata.normalize("NFC", name) for name in options.classes}
    if len(distinct_classes) < len(options.classes):
        raise OperatorError("task.options.classes: a name is repeated")
    validate_threshold(options.threshold, options.classes)

    if options.last_layer and not has_linear_last_layer(options.architecture):
        raise OperatorError(
            f"task.options.last_layer: {options.architecture} does not end with a linear layer that has a bias",
            remedy="remove this key",
        )
    if options.weights is not None and options.weights not in task.files:
        raise OperatorError(f"task.options.weights: pin {options.weights} in task.files, as study new --weights does")
    return options
