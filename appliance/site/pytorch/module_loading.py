"""Loads a part of a module's state dict, in a time that is linear in the number of its entries.

``Module.load_state_dict`` searches all of a module's entries for each of its children, and a quantized layer can't
load even its own entries.
"""

import copy
from collections import defaultdict
from collections.abc import Collection, Mapping
from typing import Any

from torch import nn
from torch.nn.modules.module import _IncompatibleKeys


def load_entries(root: nn.Module, entries: Mapping[str, Any], *, unloadable: Collection[str] = ()) -> None:
    """Load ``entries``, and leave the module's other state alone. Raises RuntimeError, as ``load_state_dict`` does.

    Args:
        unloadable: the keys that even a layer's own loading code must not get.
    """
    own = root.state_dict()
    state = copy.copy(own)  # with the layers' versions
    for key in unloadable:
        state.pop(key, None)
    state.update(entries)

    if getattr(root.load_state_dict, "__func__", None) is nn.Module.load_state_dict:
        _Loader(own).load(root, state)
    elif unloadable:
        root.load_state_dict(state, strict=False)
    else:
        root.load_state_dict(state)


class _Loader:
    """Follows ``Module.load_state_dict``. A layer's hooks and its own loading code get its other entries too."""

    def __init__(self, own: Mapping[str, Any]) -> None:
        self._own = own  # keeps the IDs valid
        self._own_ids = {id(value) for value in own.values()}
        """Hooks may rename the entries, so the module's present values are recognized by their IDs."""
        self._metadata = getattr(own, "_metadata", {})
        self._errors: list[str] = []

    def load(self, root: nn.Module, state: dict[str, Any]) -> None:
        self._load_module(root, state, prefix="")
        if self._errors:
            raise RuntimeError(f"{type(root).__name__} can't load its state: {' '.join(self._errors)}")

    def _load_module(self, module: nn.Module, state: dict[str, Any], prefix: str) -> None:
        new = {key: value for key, value in state.items() if id(value) not in self._own_ids}
        if new or not state:
            given = state if _has_own_loading(module) else new
            metadata = self._metadata.get(prefix[:-1], {})
            module._load_from_state_dict(given, prefix, metadata, False, [], [], self._errors)

        by_child: dict[str, dict[str, Any]] = defaultdict(dict)
        for key, value in state.items():
            name, _, _ = key.removeprefix(prefix).partition(".")
            by_child[name][key] = value
        for name, child in module._modules.items():
            if child is not None:
                self._load_module(child, by_child[name], f"{prefix}{name}.")

        for hook in module._load_state_dict_post_hooks.values():
            hook(module, _IncompatibleKeys([], []))


def _has_own_loading(module: nn.Module) -> bool:
    method = getattr(module._load_from_state_dict, "__func__", None)
    return bool(module._load_state_dict_pre_hooks) or method is not nn.Module._load_from_state_dict
