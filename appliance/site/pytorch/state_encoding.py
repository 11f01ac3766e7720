"""Encodes nested state dicts without pickle: their structure as JSON, followed by the bytes of their tensors.

A JSON array ``[type, content]`` stands for each value that is no scalar.
"""

import inspect
import json
import math
import sys
from collections import Counter, deque
from collections.abc import Mapping
from typing import Any

import numpy as np
import torch
from torch import Tensor

from appliance.common.errors import OperatorError
from appliance.site.float32_conversion import view_as_array
from appliance.site.wrapped_tensors import is_wrapper

_LENGTH_BYTES = 8
_COLLECTIONS = {"list": list, "tuple": tuple, "set": set}


def encode_state(state: object) -> list[bytes | memoryview]:
    """Return the parts of an encoded state. They share memory with its large CPU tensors. Raises OperatorError."""
    encoder = _Encoder()
    structure = json.dumps(encoder.encode(state, path="keep")).encode()
    return [len(structure).to_bytes(_LENGTH_BYTES, "little"), structure, *encoder.buffers]


def decode_state(content: memoryview) -> Any:
    """Reverse ``encode_state``. Each tensor returns to its device, or to the CPU if this process lacks that."""
    structure_end = _LENGTH_BYTES + int.from_bytes(content[:_LENGTH_BYTES], "little")
    structure = json.loads(bytes(content[_LENGTH_BYTES:structure_end]))
    return _Decoder(content[structure_end:]).decode(structure)


class _Encoder:
    def __init__(self) -> None:
        self.buffers: list[memoryview] = []

    def encode(self, value: object, path: str) -> object:
        """``path`` names the value in an error."""
        if isinstance(value, np.ndarray | np.generic) and value.dtype.kind in "biuf":
            return ["numpy", self._encode_array(value)]
        if value is None or isinstance(value, bool | int | float | str):
            return value
        if isinstance(value, Tensor) and value.layout is torch.strided and not value.is_quantized:
            return self._encode_tensor(value, path)
        if isinstance(value, torch.device):
            return ["device", str(value)]
        if isinstance(value, torch.dtype):
            return ["dtype", _dtype_name(value)]
        if isinstance(value, Mapping):
            kind = "counter" if isinstance(value, Counter) else "dict"  # MultiStepLR has a Counter
            return [kind, self._encode_items(value, path)]
        if isinstance(value, deque):
            return ["deque", self.encode([list(value), value.maxlen], path)]

        for kind, collection in _COLLECTIONS.items():
            if isinstance(value, collection):
                return [kind, [self.encode(item, f"{path}[{index}]") for index, item in enumerate(value)]]

        raise OperatorError(
            f"{path} is a {type(value).__name__}, which can't be stored without pickle; let state_dict() return only "
            "dense tensors, numbers, texts, lists and dictionaries"
        )

    def _encode_items(self, mapping: Mapping[Any, Any], path: str) -> list[object]:
        items: list[object] = []
        for key, item in mapping.items():
            if inspect.isroutine(item):  # some schedulers list their functions, which the script creates again
                continue
            items.append([self.encode(key, path), self.encode(item, f"{path}[{key!r}]")])
        return items

    def _encode_tensor(self, tensor: Tensor, path: str) -> list[object]:
        on_cpu = tensor.detach().cpu()
        if is_wrapper(on_cpu):
            return ["wrapper", self._encode_wrapper(tensor, path)]

        flat = on_cpu.contiguous().reshape(-1)
        self.buffers.append(view_as_array(flat.view(torch.uint8)).data)

        # A fused optimizer needs its state in the parameter's memory layout. empty_like removes gaps and overlaps.
        strides = torch.empty_like(tensor, device="meta").stride()
        return ["tensor", [_dtype_name(tensor.dtype), list(tensor.shape), list(strides), str(tensor.device)]]

    def _encode_wrapper(self, tensor: Any, path: str) -> object:
        """Encode a tensor subclass by its inner tensors, as for the 8-bit state of torchao's optimizers."""
        names, context = tensor.__tensor_flatten__()
        inner = {name: getattr(tensor, name) for name in names}
        kind = type(tensor)
        return self.encode([kind.__module__, kind.__name__, inner, context, tensor.shape, tensor.stride()], path)

    def _encode_array(self, value: np.ndarray[Any, Any] | np.generic) -> list[object]:
        self.buffers.append(memoryview(value.tobytes()))
        return [value.dtype.str, list(value.shape), isinstance(value, np.generic)]


class _Decoder:
    def __init__(self, buffers: memoryview) -> None:
        self._unread = buffers

    def decode(self, node: Any) -> Any:
        if not isinstance(node, list):
            return node

        kind, content = node
        if kind == "tensor":
            return self._decode_tensor(*content)
        if kind == "wrapper":
            return _rebuild_wrapper(*self.decode(content))
        if kind == "device":
            return _available_device(content)
        if kind == "numpy":
            return self._decode_array(*content)
        if kind == "dtype":
            return getattr(torch, content)
        if kind == "deque":
            return deque(*self.decode(content))
        if kind in _COLLECTIONS:
            return _COLLECTIONS[kind](self.decode(item) for item in content)

        items = {self.decode(key): self.decode(item) for key, item in content}
        return Counter(items) if kind == "counter" else items

    def _decode_tensor(self, dtype: str, shape: list[int], strides: list[int], device: str = "cpu") -> Tensor:
        """Releases up to 0.8 stored no device."""
        tensor = torch.empty(shape, dtype=getattr(torch, dtype), device="cpu")
        tensor.reshape(-1).view(torch.uint8).numpy()[:] = self._read(tensor.nbytes)
        target = _available_device(device)
        if target.type == "cpu" and list(tensor.stride()) == strides:
            return tensor

        strided = torch.empty_strided(shape, strides, dtype=tensor.dtype, device=target)
        return strided.copy_(tensor)

    def _decode_array(self, dtype: str, shape: list[int], is_scalar: bool) -> Any:
        content = self._read(math.prod(shape) * np.dtype(dtype).itemsize)
        array = content.view(dtype).reshape(shape).copy()
        return array[()] if is_scalar else array

    def _read(self, size: int) -> np.ndarray[Any, Any]:
        content = np.frombuffer(self._unread[:size], np.uint8)
        self._unread = self._unread[size:]
        return content


def _available_device(name: str) -> torch.device:
    """Return the named device, or else the first of its type, or else the CPU. A site may have lost a GPU."""
    device_type, _, _ = name.partition(":")
    for candidate in (name, device_type):
        try:
            return torch.empty(0, device=candidate).device
        except (AssertionError, ImportError, RuntimeError):  # each backend has its own way to fail
            continue
    return torch.device("cpu")


def _rebuild_wrapper(module: str, name: str, *flattened: Any) -> Any:
    """Import nothing, and call only a tensor subclass that the script has loaded. Raises OperatorError."""
    kind = getattr(sys.modules.get(module), name, None)
    if not isinstance(kind, type) or not issubclass(kind, Tensor) or not is_wrapper(kind):
        raise OperatorError(f"the kept state has a tensor of the class {module}.{name}, which the script lacks")
    return kind.__tensor_unflatten__(*flattened)  # type: ignore[attr-defined]  # see is_wrapper


def _dtype_name(dtype: torch.dtype) -> str:
    return str(dtype).removeprefix("torch.")
