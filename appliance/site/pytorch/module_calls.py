"""Observes the calls of all PyTorch modules, without a hook on any of them, which a script might copy or pickle."""

import contextlib
import warnings
from collections.abc import Callable, Iterator
from typing import Any

import torch
from torch import nn
from torch.nn.modules import module as torch_module

from appliance.system.steps import has_compiled

_HOOK_KEY = -1
"""``torch.compile`` would compile again for each new key, which ``register_module_forward_pre_hook`` draws."""

_listeners: list[Callable[[nn.Module], None]] = []


@contextlib.contextmanager
def listening_to_calls(listener: Callable[[nn.Module], None]) -> Iterator[None]:
    """Call ``listener`` before each call of a module in the block. Calls within compiled code are not seen."""
    if has_compiled():  # PyTorch warns that the hook also sees a compiled module's wrapper, which is intended
        warnings.filterwarnings("ignore", message=r"Using `torch\.compile\(module\)` when there are global hooks")
    _listeners.append(listener)
    torch_module._global_forward_pre_hooks[_HOOK_KEY] = _notify
    try:
        yield
    finally:
        _listeners.remove(listener)
        if not _listeners:
            del torch_module._global_forward_pre_hooks[_HOOK_KEY]


def _notify(module: nn.Module, _arguments: Any) -> None:
    if torch.compiler.is_compiling():
        return
    for listener in _listeners.copy():
        listener(module)
