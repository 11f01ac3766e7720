"""The modes of ``task.options.batch_norm``. They are hooks, so a network keeps torchvision's layers and tensors."""

from torch import nn

from appliance.dp_sgd.batch_norm import freeze_statistics
from appliance.task_types.image_options import BatchNormMode

_MIN_MOMENTUM = 0.1


def set_batch_norm_mode(network: nn.Module, mode: BatchNormMode) -> None:
    """Set how the BatchNorm layers of a new network behave in training. Evaluation is unchanged."""
    for layer in network.modules():
        if not isinstance(layer, nn.BatchNorm2d):
            continue

        if mode == "frozen":
            freeze_statistics(layer)
        else:
            layer.get_buffer("num_batches_tracked").zero_()  # pretrained weights have their own count
            layer.register_forward_pre_hook(_set_momentum)


def _set_momentum(layer: nn.BatchNorm2d, _inputs: object) -> None:
    """Use a cumulative average for a round's first batches, and then an exponential one.

    With a constant momentum, a part of the initial variance of 1 remains, which can exceed the true variance by orders
    of magnitude. Loading a model resets the counter, and a checkpoint restores it.
    """
    if layer.training:
        batches = int(layer.get_buffer("num_batches_tracked")) + 1
        layer.momentum = max(_MIN_MOMENTUM, 1 / batches)
