"""Recognizes the frozen quantized weights of a module, which sites compare but neither send nor load."""

from typing import TypeGuard

from torch import Tensor, nn

from appliance.site.wrapped_tensors import inner_tensors


def is_packed(value: object) -> TypeGuard[tuple[object, ...]]:
    """Return whether a state dict's entry is the weight and the bias of one of PyTorch's own quantized layers."""
    return isinstance(value, tuple) and any(isinstance(item, Tensor) and item.is_quantized for item in value)


def find_quantized_keys(root: nn.Module) -> set[str]:
    """Return the state dict's keys of the frozen quantized weights, and of what their layers add, such as scales."""
    keys = set()
    layers = {}
    for path, module in root.named_modules(remove_duplicate=False):
        prefix = f"{path}." if path else ""
        for name, parameter in module._parameters.items():
            if parameter is not None and _is_quantized(parameter):
                keys.add(prefix + name)
                layers[prefix] = module

    for prefix, layer in layers.items():
        registered = {*layer._parameters, *layer._buffers, *layer._modules}
        for key in layer.state_dict(keep_vars=True):
            name, _, _ = key.partition(".")
            if name not in registered or prefix + name in keys:
                keys.add(prefix + key)
    return keys


def _is_quantized(parameter: Tensor) -> bool:
    """Return whether a frozen parameter holds codes: integers, or values that only its own class can read."""
    if parameter.requires_grad:
        return False
    inner = list(inner_tensors(parameter))
    has_own_class = type(inner[0]) not in (Tensor, nn.Parameter)
    return has_own_class or len(inner) > 1 or not (inner[0].is_floating_point() or inner[0].is_complex())
