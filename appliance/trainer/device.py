"""Selection of the training device."""

import torch

from appliance.common.errors import OperatorError
from appliance.protocol.settings import Machine


def select_device(settings: Machine) -> torch.device:
    """Return the device configured in ``trainer.device``. Raises OperatorError if it is unavailable."""
    if settings.device != "cpu" and torch.cuda.is_available():
        return torch.device("cuda")
    if settings.device == "cuda":
        raise OperatorError("trainer.device is cuda, but PyTorch finds no CUDA device; auto falls back to the CPU")
    return torch.device("cpu")
