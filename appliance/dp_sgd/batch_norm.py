"""BatchNorm with frozen statistics, the only kind that treats each sample alone."""

from torch import nn
from torch.nn.modules.batchnorm import _BatchNorm

from appliance.common.errors import OperatorError


def freeze_statistics(layer: _BatchNorm) -> None:
    """Make a layer normalize with its running statistics, also after ``train()``."""
    layer.register_forward_pre_hook(_use_running_statistics)


def _use_running_statistics(layer: nn.Module, _inputs: object) -> None:
    if layer.training:
        layer.train(mode=False)


def require_frozen_batch_norm(model: nn.Module) -> None:
    """Raise OperatorError unless each BatchNorm layer is in evaluation mode and has running statistics.

    Layers from ``freeze_statistics`` are put in evaluation mode first, as their next call would do.
    """
    for name, layer in model.named_modules():
        if not isinstance(layer, _BatchNorm):
            continue

        if _use_running_statistics in layer._forward_pre_hooks.values():
            layer.eval()
        if layer.training or layer.running_mean is None or layer.running_var is None:
            raise OperatorError(
                f"the network has BatchNorm ({name}) that uses the statistics of a batch, which mixes samples; with "
                "privacy.epsilon use GroupNorm or LayerNorm, or keep a pretrained layer in eval() mode during training"
            )
