"""What layers return from ``get_extra_state``. Sites share it only if it is a tensor."""

import dataclasses
import numbers
from collections.abc import Mapping
from typing import Any

import numpy as np
from torch import Tensor

from appliance.common.errors import OperatorError
from appliance.site.pytorch.script_module import UNSHARED_STATE, ScriptModule
from appliance.site.pytorch.state_encoding import encode_state
from appliance.site.pytorch.tensor_checksums import compute_checksum


class ExtraState:
    """The extra state that is no tensor, as an object to keep, so that its counters survive a restart."""

    def __init__(self, module: ScriptModule) -> None:
        self._module = module
        self._before: dict[str, object] = {}

    def before_training(self) -> None:
        self._before = self._summarize_shared_layers()

    def after_training(self) -> None:
        """Raise OperatorError if training has changed more than counters and flags, outside ``local``."""
        for name, summary in self._summarize_shared_layers().items():
            if summary != self._before.get(name):
                raise OperatorError(
                    f"training has changed {name}, the result of get_extra_state, which sites don't exchange and an "
                    "export lacks",
                    kind=UNSHARED_STATE,
                    remedy=f'keep the value in a buffer to share it, or at each site with local=["{name}"]',
                )

    def state_dict(self) -> dict[str, Any]:
        states = {}
        for name, layer in self._module.layers_with_extra_state().items():
            state = layer.get_extra_state()
            if _encode(state) is not None:
                states[name] = state
        return states

    def load_state_dict(self, states: Mapping[str, Any]) -> None:
        """Leave an equal state alone, because the stored one has only built-in types."""
        for name, layer in self._module.layers_with_extra_state().items():
            if name in states and _encode(layer.get_extra_state()) != _encode(states[name]):
                layer.set_extra_state(states[name])

    def _summarize_shared_layers(self) -> dict[str, object]:
        summaries = {}
        for name, layer in self._module.layers_with_extra_state().items():
            if not self._module.is_local(name):
                summaries[name] = _summarize(layer.get_extra_state())
        return summaries


def _encode(state: object) -> bytes | None:
    """Return None for a state that only pickle could store."""
    try:
        return b"".join(encode_state(state))
    except OperatorError:
        return None


def _summarize(value: object) -> object:
    """Return a value that changes with ``value``. None stands for a counter, a flag, or an object of unknown type."""
    if isinstance(value, Tensor):
        is_counter = value.numel() == 1 and not value.is_floating_point()
        return None if is_counter else compute_checksum(value)
    if isinstance(value, np.ndarray):
        return value.tobytes()
    if isinstance(value, numbers.Integral):
        return None
    if isinstance(value, numbers.Real):
        return repr(float(value))  # NaN differs from itself
    if isinstance(value, str):
        return value

    if dataclasses.is_dataclass(value):
        value = {field.name: getattr(value, field.name) for field in dataclasses.fields(value)}
    if isinstance(value, Mapping):
        summaries = {key: _summarize(item) for key, item in value.items()}
        return {key: summary for key, summary in summaries.items() if summary is not None} or None
    if isinstance(value, list | tuple):
        items = [_summarize(item) for item in value]
        return [summary for summary in items if summary is not None] or None
    return None
