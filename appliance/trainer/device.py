"""Which device a node trains on."""

import torch

from appliance.common.errors import OperatorError
from appliance.common.settings import Machine


def device_of(settings: Machine) -> torch.device:
    """Return the device that ``trainer.device`` names. Raises OperatorError if this machine doesn't have it."""
    if settings.device == "cpu":
        return torch.device("cpu")
    if torch.cuda.is_available():
        return torch.device("cuda")
    if settings.device == "cuda":
        raise OperatorError("trainer.device is cuda, and PyTorch finds no CUDA device; auto takes the CPU then")
    return torch.device("cpu")
