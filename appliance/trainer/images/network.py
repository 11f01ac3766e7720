"""Builds one of torchvision's classification models, with pretrained weights from a local file."""

import difflib
import re
from collections import OrderedDict
from pathlib import Path

from safetensors import SafetensorError
from safetensors.torch import load_file
from torch import Tensor, nn

from appliance.common.errors import OperatorError
from appliance.task_types.image_options import NOT_SAFETENSORS, ImageOptions
from appliance.trainer.images.batch_norm import set_batch_norm_mode
from appliance.trainer.images.directory import format_examples
from appliance.trainer.vision import declare_operators

_AUXILIARY = ("aux1.", "aux2.", "AuxLogits.")
"""The auxiliary classifiers of GoogLeNet and Inception, which are not built."""
_FAN_OUT_HEADS = ("efficientnet", "mnasnet")
"""torchvision scales their last layer by the number of classes. With few classes, the logits are far too large."""
_OLD_DENSENET_NAME = re.compile(r"(denselayer\d+\.(?:norm|conv))\.(?=[12]\.)")
"""torchvision's DenseNet files have the names of an earlier release, such as norm.1 for norm1."""


def build_network(options: ImageOptions, weights: Path | None) -> nn.Module:
    """Return the model with a new last layer, and with torchvision's tensor names. Raises OperatorError."""
    declare_operators()
    from torchvision import models  # noqa: PLC0415 - after declare_operators

    name = options.architecture
    known = models.list_models(models)
    if name not in known:
        suggestions = difflib.get_close_matches(name, known, cutoff=0.3) or ["resnet18"]
        similar = ", ".join(suggestions)
        raise OperatorError(f"task.options.architecture: torchvision has no classifier {name}; it has {similar}")

    arguments = _architecture_arguments(options, is_pretrained=weights is not None)
    network: nn.Module = models.get_model(name, weights=None, num_classes=len(options.classes), **arguments)
    layer_names = [key for key, layer in network.named_modules() if isinstance(layer, nn.Linear | nn.Conv2d)]
    head_prefix = layer_names[-1] + "."

    if weights is not None:
        _load_backbone(network, head_prefix, weights, options)
    for key, parameter in network.named_parameters():
        is_trainable = key.startswith(head_prefix) or not options.freeze
        parameter.requires_grad_(is_trainable)

    set_batch_norm_mode(network, options.batch_norm or "adaptive")
    head = network.get_submodule(layer_names[-1])
    if name.startswith(_FAN_OUT_HEADS) and isinstance(head, nn.Linear):
        head.reset_parameters()
    return network


def _architecture_arguments(options: ImageOptions, *, is_pretrained: bool) -> dict[str, int | bool]:
    """Return the further arguments that torchvision needs for the architecture. Raises OperatorError."""
    name = options.architecture
    if name.startswith("vit_"):
        _, _, suffix = name.rpartition("_")
        patch_size = int(suffix)
        if options.size % patch_size != 0:
            raise OperatorError(f"task.options.size: {name} needs a multiple of {patch_size}")
        return {"image_size": options.size}
    if name in {"googlenet", "inception_v3"}:
        return {"aux_logits": False, "init_weights": not is_pretrained, "transform_input": is_pretrained}
    return {}


def _load_backbone(network: nn.Module, head_prefix: str, path: Path, options: ImageOptions) -> None:
    """Load the pretrained weights, except for the last layer, which was trained for other classes."""
    try:
        tensors = load_file(path)
    except SafetensorError:
        raise OperatorError(f"task.options.weights: {path} {NOT_SAFETENSORS}") from None

    state = OrderedDict[str, Tensor]()
    for key, tensor in tensors.items():
        if not key.startswith((head_prefix, *_AUXILIARY)):
            current_key = _OLD_DENSENET_NAME.sub(r"\1", key)
            state[current_key] = tensor

    # MNASNet rejects a state without its version. The layers get none, so that they accept their earlier names.
    expected = network.state_dict()
    root_metadata = vars(expected)["_metadata"][""]
    vars(state)["_metadata"] = {"": root_metadata}

    mismatched = [key for key in state if key in expected and state[key].shape != expected[key].shape]
    if not mismatched:
        missing, unexpected = network.load_state_dict(state, strict=False)
        missing_in_backbone = [key for key in missing if not key.startswith(head_prefix)]
        mismatched = missing_in_backbone + unexpected
    if mismatched:
        examples = format_examples(sorted(mismatched))
        raise OperatorError(
            f"task.options.weights: {path} is not for torchvision's {options.architecture} at size {options.size}; "
            f"these tensors are missing, extra or of another shape: {examples}"
        )
