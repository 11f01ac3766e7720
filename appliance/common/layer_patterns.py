"""Selects a network's tensors by module types and name patterns, for the layers that stay at a site."""

from collections.abc import Iterable, Mapping
from fnmatch import fnmatchcase

from appliance.common.errors import OperatorError

LayerPatterns = Iterable[type | str] | type | str


def select_tensors(
    patterns: LayerPatterns, tensors: Mapping[str, object], modules: Mapping[str, object], *, argument: str
) -> set[int]:
    """Return the IDs of the selected tensors, so that a tied tensor is selected if any of its names is.

    Args:
        tensors, modules: the candidates and the network's modules, each under all of its names.
        argument: names the patterns in an error.

    Raises OperatorError if a pattern selects nothing.
    """
    selected = set[int]()
    for pattern in as_list(patterns):
        if not isinstance(pattern, str | type):
            raise OperatorError(
                f"{argument} has a {type(pattern).__name__} object", remedy="give module types or names"
            )

        matches = {id(tensor) for name, tensor in tensors.items() if _matches(pattern, name, modules)}
        if not matches:
            label = repr(pattern) if isinstance(pattern, str) else pattern.__name__
            raise OperatorError(
                f"{argument} has {label}, which matches no layer with trainable parameters or buffers; the network "
                f"has {_list_layers(tensors)}"
            )
        selected |= matches
    return selected


def as_list(patterns: LayerPatterns) -> list[type | str]:
    return [patterns] if isinstance(patterns, str | type) else list(patterns)


def _list_layers(tensor_names: Iterable[str]) -> str:
    """Name the layers that own these tensors, for a message. A long list keeps its first and its last three layers."""
    owners = []
    for name in tensor_names:
        module_path, _, _ = name.rpartition(".")
        owners.append(module_path or name)

    layers = list(dict.fromkeys(owners))
    if len(layers) > 6:
        layers = [*layers[:3], "...", *layers[-3:]]
    return ", ".join(layers)


def _matches(pattern: type | str, name: str, modules: Mapping[str, object]) -> bool:
    """Return whether a pattern matches a tensor, or any module that contains it."""
    parts = name.split(".")
    # For "head.bias": "" (the whole network, which only a type can match), "head" and "head.bias".
    paths = [".".join(parts[:length]) for length in range(len(parts) + 1)]
    if isinstance(pattern, str):
        return any(fnmatchcase(path, pattern) for path in paths[1:])
    return any(isinstance(modules.get(path), pattern) for path in paths)
