"""Builds one of torchvision's classification models, with pretrained weights from a local file."""

import difflib
import re
from collections import OrderedDict
from pathlib import Path
from typing import Any

from safetensors import SafetensorError
from safetensors.torch import load_file
from torch import nn

from appliance.common.errors import OperatorError
from appliance.config.image_options import NOT_SAFETENSORS, ImageOptions
from appliance.trainer.images.directory import format_examples
from appliance.trainer.vision import declare_operators

_AUXILIARY = ("aux1.", "aux2.", "AuxLogits.")
"""The auxiliary classifiers of GoogLeNet and Inception, which are not built."""


def build_network(options: ImageOptions, weights: Path | None) -> nn.Module:
    """Return the model with a new last layer, and with torchvision's tensor names. Raises OperatorError."""
    declare_operators()
    from torchvision import models  # noqa: PLC0415 - after declare_operators

    name, known = options.architecture, models.list_models(models)
    if name not in known:
        similar = ", ".join(difflib.get_close_matches(name, known, cutoff=0.3) or ["resnet18"])
        raise OperatorError(f"task.options.architecture: torchvision has no classifier {name}; it has {similar}")
    arguments: dict[str, Any] = {}
    if name.startswith("vit_"):
        if options.size % (patch := int(name.rpartition("_")[2])):
            raise OperatorError(f"task.options.size: {name} needs a multiple of {patch}")
        arguments = {"image_size": options.size}
    elif name in {"googlenet", "inception_v3"}:
        arguments = {"aux_logits": False, "init_weights": weights is None, "transform_input": weights is not None}
    network: nn.Module = models.get_model(name, weights=None, num_classes=len(options.classes), **arguments)
    head = [key for key, layer in network.named_modules() if isinstance(layer, nn.Linear | nn.Conv2d)][-1] + "."
    if weights is not None:
        _load_backbone(network, head, weights, options)
    for key, parameter in network.named_parameters():
        parameter.requires_grad_(key.startswith(head) or not options.freeze)
    return network


def _load_backbone(network: nn.Module, head: str, path: Path, options: ImageOptions) -> None:
    """Load all tensors but the last layer's, whose classes are not the study's."""
    try:
        tensors = load_file(path)
    except SafetensorError:
        raise OperatorError(f"task.options.weights: {path} {NOT_SAFETENSORS}") from None
    own, state = network.state_dict(), OrderedDict[str, Any]()
    for key, tensor in tensors.items():
        if not key.startswith((head, *_AUXILIARY)):
            # torchvision's DenseNet files have the names of an earlier release, such as norm.1 for norm1.
            state[re.sub(r"(denselayer\d+\.(?:norm|conv))\.(?=[12]\.)", r"\1", key)] = tensor
    # MNASNet rejects a state without its version. The layers get none, so that they accept their earlier names.
    vars(state)["_metadata"] = {"": vars(own)["_metadata"][""]}
    wrong = [key for key in state if key in own and state[key].shape != own[key].shape]
    if not wrong:
        missing, unexpected = network.load_state_dict(state, strict=False)
        wrong = [key for key in missing if not key.startswith(head)] + unexpected
    if wrong:
        raise OperatorError(
            f"task.options.weights: {path} is not for torchvision's {options.architecture} at size {options.size}; "
            f"these tensors are missing, extra or of another shape: {format_examples(sorted(wrong))}"
        )
