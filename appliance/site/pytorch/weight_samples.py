"""A few values of each weight tensor, which tell one model from another at almost no cost."""

import functools
from collections.abc import Sequence

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor, nn

from appliance.site.pytorch.script_module import ScriptModule

Sample = npt.NDArray[np.float64]

_SAMPLE_SIZE = 4096
_MIN_VALUES_PER_TENSOR = 32
_COMPILED_PART = "_orig_mod."


def name_parameters(module: nn.Module) -> dict[str, Tensor]:
    """Return a module's parameters, by names that ``torch.compile`` does not change."""
    return {name.replace(_COMPILED_PART, ""): each for name, each in module.named_parameters(remove_duplicate=False)}


def find_trained_weights(module: ScriptModule) -> dict[str, Tensor]:
    """Return the parameters that the sites train together."""
    shared = module.tensors().keys() - module.frozen.keys()
    return {name: each for name, each in name_parameters(module.root).items() if name in shared and each.numel()}


def values_per_tensor(tensors: int) -> int:
    return max(_SAMPLE_SIZE // max(tensors, 1), _MIN_VALUES_PER_TENSOR)


def take_samples(tensors: Sequence[Tensor], count: int) -> list[Sample] | None:
    """Return up to ``count`` values of each tensor, at positions that depend only on its size.

    Returns:
        None if the values can't be read now, as in a trace, in a transform of ``torch.func``, or when offloaded.
    """
    if not tensors or _is_recording():
        return None
    try:
        parts = [_take(tensor.detach(), count).to(tensors[0].device) for tensor in tensors]
        values = torch.cat(parts).cpu().numpy()  # one transfer, because each waits for the GPU
    except (RuntimeError, TypeError):
        return None

    ends = np.cumsum([len(part) for part in parts])
    return np.split(values.astype(np.float64), ends[:-1])


def match_rounded(values: Sample, others: Sample) -> npt.NDArray[np.bool_]:
    """Return which values equal the others, if one of the two may have been rounded to 16 bits."""
    first = torch.from_numpy(values)
    second = torch.from_numpy(others)
    matches = first.isclose(second, rtol=1e-6, atol=0.0, equal_nan=True)
    for dtype in (torch.float16, torch.bfloat16):
        matches |= first.to(dtype).double() == second
        matches |= second.to(dtype).double() == first
    return matches.numpy()


def _take(tensor: Tensor, count: int) -> Tensor:
    if tensor.numel() <= count:
        return tensor.flatten().float()
    return tensor.take(_positions(tensor.numel(), count).to(tensor.device)).float()


@functools.cache
def _positions(size: int, count: int) -> Tensor:
    """Return random positions, because evenly spaced ones may all lie in one column."""
    return torch.from_numpy(np.random.default_rng(0).integers(size, size=count))


def _is_recording() -> bool:
    if torch.jit.is_tracing():  # type: ignore[attr-defined, no-untyped-call]  # PyTorch has no annotation
        return True
    has_cuda = torch.cuda.is_initialized()  # type: ignore[no-untyped-call]  # PyTorch has no annotation
    return bool(has_cuda and torch.cuda.is_current_stream_capturing())
