"""Tells a buffer with ``persistent=False`` that training learns from one that is a cache.

No state dict has such a buffer, so each site validates with its own, and an export lacks it. A buffer is learned if
training changes its values in two rounds, and ``evaluate`` then reads it without computing it again.
"""

import contextlib
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from appliance.common.errors import OperatorError
from appliance.site.pytorch.averaged_masks import is_mask
from appliance.site.pytorch.script_module import UNSHARED_STATE, ScriptModule
from appliance.site.pytorch.tensor_checksums import Checksum, compute_checksum

_MIN_SIMILARITY = 0.5
"""The cosine between a running statistic before and after a round. That of noise is near 0."""


class _Place(NamedTuple):
    layer: nn.Module
    attribute: str

    def read(self) -> Tensor | None:
        return self.layer._buffers.get(self.attribute)


@dataclass(frozen=True, slots=True, kw_only=True)
class _Before:
    """A buffer before a round's training.

    Attributes:
        sizes: the layer's integer attributes and the shapes of its buffers. A cache records its length in them.
        values: a copy, if training has changed the buffer before.
    """

    buffer: Tensor
    checksum: Checksum
    sizes: dict[str, object]
    values: Tensor | None


class _RecordingBuffers(dict[str, Tensor | None]):
    """Stands in for a layer's ``_buffers``, and records which of them the layer reads as attributes."""

    def __init__(self, buffers: dict[str, Tensor | None]) -> None:
        super().__init__(buffers)
        self.read: set[str] = set()

    def __getitem__(self, name: str) -> Any:
        self.read.add(name)
        return super().__getitem__(name)


class LearnedBufferCheck:
    """As an object to keep, it has its verdict, because a restart resets the buffer and so hides the evidence.

    Attributes:
        learned: the name of the buffer that has failed the check; empty if none has.
    """

    def __init__(self, module: ScriptModule) -> None:
        self._module = module
        self._before: dict[str, _Before] = {}
        self._changed_once: set[str] = set()
        self._suspects: dict[str, Checksum] = {}
        """The buffers that the next evaluation decides on, as training has left them."""
        self._caches: set[str] = set()
        self.learned = ""

    def state_dict(self) -> dict[str, str]:
        return {"learned": self.learned}

    def load_state_dict(self, state: dict[str, str]) -> None:
        self.learned = state["learned"]

    def amend_state(self, _: dict[str, str]) -> dict[str, str]:
        """Forget the verdict on another revision's code."""
        return {"learned": ""}

    def before_training(self) -> None:
        self._before = {}
        for name, place in self._find_places().items():
            if (buffer := place.read()) is None:
                continue
            values = buffer.detach().clone() if name in self._changed_once else None
            sizes = _read_sizes(place.layer)
            self._before[name] = _Before(buffer=buffer, checksum=compute_checksum(buffer), sizes=sizes, values=values)

    def after_training(self) -> None:
        for name, place in self._find_places().items():
            before = self._before.get(name)
            buffer = place.read()
            if before is None or buffer is None:
                continue

            checksum = compute_checksum(buffer)
            if not checksum.has_other_values(before.checksum):
                continue
            if buffer is not before.buffer and _read_sizes(place.layer) != before.sizes:
                continue  # computed again for another length, as the frequencies of dynamic rotary embeddings are

            self._changed_once.add(name)
            if before.values is not None and _is_learned(before.values, buffer):
                self._suspects[name] = checksum
        self._before = {}

    @contextlib.contextmanager
    def evaluating(self) -> Iterator[None]:
        """Raise OperatorError if the block uses a value that training has learned."""
        if self.learned and self.learned in self._find_places():
            raise _learned_error(self.learned)
        if not self._suspects:
            yield
            return

        suspects = self._suspects
        self._suspects = {}
        places = {name: place for name, place in self._find_places().items() if name in suspects}
        marks = {name: _mark(place.read()) for name, place in places.items()}
        with _recording_reads({place.layer for place in places.values()}) as reads:
            yield

        for name, place in places.items():
            buffer = place.read()
            is_same = buffer is not None and _mark(buffer) == marks[name] and compute_checksum(buffer) == suspects[name]
            if is_same and place.attribute in reads[place.layer]:
                self.learned = name
                raise _learned_error(name)
            self._caches.add(name)

    def _find_places(self) -> dict[str, _Place]:
        places = {}
        for name, place in _find_non_persistent(self._module).items():
            if name not in self._caches and not self._module.is_local(name):
                places[name] = place
        return places


class LocalBuffers:
    """The buffers of ``local`` that are not persistent, as an object to keep. A cache that has grown is built again."""

    def __init__(self, module: ScriptModule) -> None:
        self._places = {name: place for name, place in _find_non_persistent(module).items() if module.is_local(name)}

    def state_dict(self) -> dict[str, Tensor]:
        buffers = {name: place.read() for name, place in self._places.items()}
        return {name: each for name, each in buffers.items() if each is not None and each.layout is torch.strided}

    def load_state_dict(self, state: Mapping[str, Tensor]) -> None:
        for name, present in self.state_dict().items():
            saved = state.get(name)
            if saved is not None and saved.shape == present.shape:
                layer, attribute = self._places[name]
                layer._buffers[attribute] = saved.to(present.device)


def _find_non_persistent(module: ScriptModule) -> dict[str, _Place]:
    places = {}
    for prefix, layer in module.layers().items():
        for attribute in sorted(layer._non_persistent_buffers_set):
            places[prefix + attribute] = _Place(layer, attribute)
    return places


def _learned_error(name: str) -> OperatorError:
    return OperatorError(
        f"training changes the buffer {name}, and evaluate uses it, but it has persistent=False, so sites don't "
        "exchange it and an export lacks it",
        kind=UNSHARED_STATE,
        remedy="register it without persistent=False, and name it in local= if each site needs its own",
    )


@contextlib.contextmanager
def _recording_reads(layers: set[nn.Module]) -> Iterator[dict[nn.Module, set[str]]]:
    originals = {layer: layer._buffers for layer in layers}
    recorders = {layer: _RecordingBuffers(buffers) for layer, buffers in originals.items()}
    for layer, recorder in recorders.items():
        vars(layer)["_buffers"] = recorder
    try:
        yield {layer: recorder.read for layer, recorder in recorders.items()}
    finally:
        for layer, buffers in originals.items():
            buffers.clear()
            buffers.update(recorders[layer].items())
            vars(layer)["_buffers"] = buffers


def _mark(buffer: Tensor | None) -> tuple[int, int] | None:
    """Return what changes when a buffer is written, even with equal values."""
    if buffer is None or buffer.is_inference():
        return None
    return id(buffer), buffer._version


def _read_sizes(layer: nn.Module) -> dict[str, object]:
    sizes: dict[str, object] = {}
    for name, value in vars(layer).items():
        is_length = type(value) is int or (isinstance(value, Tensor) and value.dtype is torch.int64 and not value.dim())
        if is_length:
            sizes[name] = int(value)
    for name, buffer in layer.named_buffers(recurse=False):
        sizes[name] = buffer.shape
    return sizes


def _is_learned(before: Tensor, after: Tensor) -> bool:
    """Return False for a counter, a schedule, noise, and a table whose zeros are filled as they are needed."""
    if after.layout is not torch.strided or after.is_complex() or after.numel() == 1:
        return False

    before = before.to(after.device)
    similarity = torch.cosine_similarity(before.flatten().float(), after.flatten().float(), dim=0)
    if similarity < _MIN_SIMILARITY:
        return False

    is_overwritten = ((before != after) & (before != 0)).any()
    has_fractions = after.is_floating_point() and not after.equal(after.round())
    return bool(is_overwritten) and (has_fractions or is_mask(after))
