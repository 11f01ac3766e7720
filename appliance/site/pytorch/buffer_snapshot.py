"""Undoes what ``evaluate`` writes into the exchanged buffers, so no validation row is trained on or sent."""

from collections.abc import Mapping
from typing import NamedTuple

import torch
from torch import Tensor, nn

from appliance.common.errors import OperatorError
from appliance.site.pytorch.script_module import UNSHARED_STATE, ScriptModule


class _SavedBuffer(NamedTuple):
    layer: nn.Module
    attribute: str
    tensor: Tensor
    values: Tensor

    def read(self) -> Tensor | None:
        present: Tensor | None = getattr(self.layer, self.attribute, None)
        return present

    def has_changed(self) -> bool:
        present = self.read()
        return present is None or not present.equal(self._like(present))

    def restore(self) -> None:
        present = self.read()
        values = self.values if present is None else self._like(present)
        if values.device == self.tensor.device and not self.tensor.is_inference():
            self.tensor.data = values  # not in place, because it may now be a view of the validation rows
            values = self.tensor
        setattr(self.layer, self.attribute, values)

    def _like(self, present: Tensor) -> Tensor:
        """Return the values as they would be if ``evaluate`` had only moved or cast the model."""
        is_cast = present.is_floating_point() and self.values.is_floating_point()
        return self.values.to(present.device, present.dtype if is_cast else self.values.dtype)


class BufferSnapshot:
    """A copy of the exchanged buffers, and of the flags and lengths in which their layers may record a write.

    A layer whose buffer returned without its flag "initialized" would train on values that it has never set.
    """

    def __init__(self, module: ScriptModule) -> None:
        self._exchanged = set(module.statistics)
        self._layers: dict[str, nn.Module] = {}
        """The layers that have an exchanged buffer, and those that contain them, by prefix."""
        self._buffers: dict[str, _SavedBuffer] = {}

        prefixes = {prefix for name in self._exchanged for prefix in _enclosing_prefixes(name)}
        for prefix, layer in module.layers().items():
            if prefix not in prefixes:
                continue
            self._layers[prefix] = layer
            for attribute, buffer in layer.named_buffers(recurse=False, remove_duplicate=False):
                name = prefix + attribute
                is_own_result = module.is_local(name) and buffer.is_floating_point()
                if name not in module.frozen and not is_own_result and buffer.layout is torch.strided:
                    self._buffers[name] = _SavedBuffer(layer, attribute, buffer, buffer.detach().clone())
        self._flags = {prefix: _read_flags(layer) for prefix, layer in self._layers.items()}

    def find_written(self) -> list[str]:
        """Return the names of the exchanged buffers that have other values now."""
        return [name for name, saved in self._buffers.items() if name in self._exchanged and saved.has_changed()]

    def restore(self, written: list[str]) -> None:
        """Restore the layers of these buffers. Raises OperatorError if training would overwrite them again."""
        for name in written:
            self._require_no_second_initialization(name)

        owners = {_enclosing_prefixes(name)[-1] for name in written}
        enclosing = {prefix for name in written for prefix in _enclosing_prefixes(name)}
        for name, saved in self._buffers.items():
            prefix = name.removesuffix(saved.attribute)
            is_related = prefix in owners or (prefix in enclosing and saved.values.dtype is torch.bool)
            if is_related and saved.has_changed():
                saved.restore()

        for prefix in enclosing:
            layer = self._layers[prefix]
            for attribute, value in _read_flags(layer).items():
                # The integers of an enclosing module are rather the script's own counters.
                if attribute in self._flags[prefix] and (prefix in owners or isinstance(value, bool)):
                    vars(layer)[attribute] = self._flags[prefix][attribute]

    def _require_no_second_initialization(self, name: str) -> None:
        """A flag outside the state dict is false in each new process, whatever the global model has learned."""
        saved = self._buffers[name]
        present = saved.read()
        before = saved.values.float()
        is_blank = before.eq(before.flatten()[:1]).all()
        if present is None or is_blank or before.allclose(present.to(before), rtol=1e-3, atol=1e-4):
            return  # a cache is computed again, and aggregation rounds equal values too

        prefix = name.removesuffix(saved.attribute)
        if flag := _find_raised_flag(self._flags[prefix], saved.layer):
            raise OperatorError(
                f"evaluate has initialized the buffer {name} over the global model's values, as each restart would, "
                f"because the flag {prefix}{flag} is not in the state dict",
                kind=UNSHARED_STATE,
                remedy="keep the flag in a buffer, or register a cache with persistent=False",
            )


def _enclosing_prefixes(name: str) -> list[str]:
    """Return "", "a." and "a.b." for "a.b.mean"."""
    return ["", *(name[: index + 1] for index, character in enumerate(name) if character == ".")]


def _read_flags(layer: nn.Module) -> dict[str, int | None]:
    return {name: value for name, value in vars(layer).items() if value is None or type(value) in (bool, int)}


def _find_raised_flag(before: Mapping[str, int | None], layer: nn.Module) -> str | None:
    for name, value in before.items():
        if value is False and vars(layer).get(name) is True and name != "training":
            return name
    return None
