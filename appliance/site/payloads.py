"""Encodes and decodes the client's payloads: weights and metrics."""

import json
import math
import re
import sys
from collections.abc import Iterator, Mapping
from typing import Any

import msgspec
import numpy as np
import safetensors.numpy

from appliance.aggregation.model_description import TensorDescription, read_description
from appliance.aggregation.serialization import STATE_PREFIX, Metadata, data_size, encode_header, parse, read_layout
from appliance.common.errors import OperatorError
from appliance.common.zero_copy import join
from appliance.protocol.metrics import METRIC_ALIASES
from appliance.protocol.model_metadata import TensorLayout
from appliance.site.float32_conversion import from_float32, split_tensor, to_float32
from appliance.site.mapped_file import Content, store, writable_copy
from appliance.site.scores import ScoreReport

Weights = dict[str, Any]
_MIN_STORED_VALUES = 2**12
_MAIN_METRIC = re.compile(f"{METRIC_ALIASES['loss']}|{METRIC_ALIASES['accuracy']}", re.IGNORECASE)


class EncodedWeights:
    """A state dict as float32 safetensors bytes. Iterating converts them chunk by chunk, and raises OperatorError."""

    def __init__(self, weights: Mapping[str, Any], metadata: Metadata | None = None) -> None:
        self._weights = dict(sorted(weights.items()))
        layout = tuple(
            TensorLayout(name=name, dtype="F32", shape=tuple(np.shape(value))) for name, value in self._weights.items()
        )
        self._header = encode_header(layout, metadata)
        self._size = len(self._header) + data_size(layout)

    def __len__(self) -> int:
        return self._size

    def __iter__(self) -> Iterator[bytes | memoryview]:
        yield self._header
        for name, value in self._weights.items():
            for part in split_tensor(value):
                yield _bytes_of(to_float32(name, part))

    def __bytes__(self) -> bytes:
        return join(self, len(self))

    def copy(self) -> Content:
        """Return the bytes of the tensors' present values."""
        return store(self, len(self))


def decode_weights(
    content: Content, declared: Mapping[str, TensorDescription] = {}, *, restores_dtypes: bool = False
) -> Weights:
    """Load a model's tensors, excluding strategy state: PyTorch tensors if torch is imported, else NumPy arrays.

    Args:
        declared: this program's tensors. Their order and dtypes take precedence over the model's description.
        restores_dtypes: whether to convert the tensors from float32 to their dtypes.
    """
    tensors = _load_tensors(content)
    described = dict(declared)
    if description := read_description(content):
        for tensor in description.tensors:
            if tensor.name not in declared:
                described[tensor.name] = tensor

    undescribed = sorted(tensors.keys() - described.keys())
    weights: Weights = {}
    for name in [*described, *undescribed]:
        if name in tensors and not name.startswith(STATE_PREFIX):
            weights[name] = tensors[name]
    if restores_dtypes:
        dtypes = {name: tensor.dtype for name, tensor in described.items() if name in weights}
        files: dict[object, Content] = {}
        if not isinstance(content, bytes):
            files = content.converted
        weights |= _convert(weights, dtypes, files)

    tied = description.tied if description and description.tied else {}
    for name, first_name in tied.items():
        if first_name in weights and (name in declared or not declared):
            weights.setdefault(name, weights[first_name])
    return weights


def _load_tensors(content: Content) -> Weights:
    torch = sys.modules.get("torch")
    if isinstance(content, bytes):  # a program's own bytes may have any dtype
        return _load_torch(content) if torch else safetensors.numpy.load(content)

    tensors: Weights = {}
    for name, mapped in parse(writable_copy(content), read_layout(content)).items():
        # A program that keeps a small tensor must not keep the whole file.
        array = mapped.copy() if mapped.size < _MIN_STORED_VALUES else mapped
        tensors[name] = torch.from_numpy(array) if torch else array
    return tensors


def _convert(weights: Weights, dtypes: Mapping[str, str], files: dict[object, Content]) -> Weights:
    """Return those float32 tensors that have another dtype, converted. Large ones share one of ``files``."""
    converted = {}
    empty = {}
    for name, dtype in dtypes.items():
        tensor = weights[name]
        if math.prod(tensor.shape) < _MIN_STORED_VALUES:
            converted[name] = from_float32(tensor, dtype)
        elif (sample := from_float32(tensor[:0], dtype)).dtype != tensor.dtype:
            empty[name] = sample

    def chunks() -> Iterator[memoryview]:
        for name in names:
            for part in split_tensor(weights[name]):
                yield _bytes_of(from_float32(part, dtypes[name]))

    names = sorted(empty, key=lambda name: empty[name].itemsize, reverse=True)  # this order aligns every tensor
    sizes = {name: math.prod(weights[name].shape) * empty[name].itemsize for name in names}
    key = tuple((name, dtypes[name]) for name in names)
    if key not in files:
        files[key] = store(chunks(), sum(sizes.values()))

    unread = writable_copy(files[key])
    for name, size in sizes.items():
        values = np.frombuffer(unread[:size], np.uint8)
        unread = unread[size:]
        if not isinstance(empty[name], np.ndarray):
            values = sys.modules["torch"].from_numpy(values)
        converted[name] = values.view(empty[name].dtype).reshape(weights[name].shape)
    return converted


def _bytes_of(tensor: Any) -> memoryview:
    """Return the bytes of a contiguous NumPy array or PyTorch tensor."""
    flat = tensor.reshape(-1)
    if not isinstance(flat, np.ndarray):
        flat = flat.view(sys.modules["torch"].uint8).numpy()
    content: memoryview = flat.view(np.uint8).data
    return content


def encode_weights(weights: Mapping[str, Any] | bytes) -> bytes | EncodedWeights:
    """Return a state dict as float32 safetensors bytes. Bytes are returned unchanged."""
    return weights if isinstance(weights, bytes) else EncodedWeights(weights)


def encode_metrics(metrics: Mapping[str, Any], samples: int, scores: ScoreReport | None = None) -> bytes:
    """Return the body of ``PUT /v1/work/NUMBER/metrics``. Raises OperatorError like ``split_metrics``."""
    values, not_numbers = split_metrics(metrics)
    report: dict[str, object] = {"samples": samples, "metrics": values}
    if not_numbers:
        report["not_numbers"] = not_numbers
    if scores is not None:
        report["scores"] = msgspec.to_builtins(scores)
    return json.dumps(report).encode()


def split_metrics(metrics: Mapping[str, Any]) -> tuple[dict[str, float | None], list[str]]:
    """Return the metrics that are single numbers, and the names of the others, such as a library's results by class.

    Raises OperatorError if the loss or the accuracy is no number, or no metric is.
    """
    numbers = {}
    errors = {}
    for name, value in metrics.items():
        try:
            numbers[str(name)] = to_number(name, value)
        except OperatorError as error:
            errors[str(name)] = error

    for name, failure in errors.items():
        if not numbers or _MAIN_METRIC.fullmatch(name.replace("_", " ")):
            raise failure
    return numbers, list(errors)


def to_count(name: str, value: Any) -> int:
    """Return a Python, NumPy or PyTorch number as an int. Raises OperatorError unless it is a count."""
    number = to_number(name, value)
    if number is None or number < 0 or not number.is_integer():
        raise OperatorError(f"{name} is {value}: give a number of samples")
    return int(number)


def to_number(name: str, value: Any) -> float | None:
    """Return a scalar as a float. Return None for None, and for NaN and infinity, which JSON lacks."""
    if value is None:
        return None

    try:
        scalar = value.item() if hasattr(value, "item") else value
        number = float(scalar)
    except (TypeError, ValueError, RuntimeError):  # PyTorch raises RuntimeError for several elements
        raise OperatorError(f"{name} is not a single number: submit a mean, or one metric for each value") from None
    return number if math.isfinite(number) else None


def _load_torch(content: bytes) -> Weights:
    import safetensors.torch  # noqa: PLC0415 - imports torch, which not all trainers use

    return safetensors.torch.load(content)
