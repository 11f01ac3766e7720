"""Converts an exported program to ONNX, and verifies the result with ONNX Runtime."""

import contextlib
import importlib.util
import logging
import os
import warnings
from collections.abc import Iterator, Mapping
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn
from torch.export import ExportedProgram
from torch.utils import _pytree as pytree

from appliance.common.errors import OperatorError
from appliance.system.installation import install_advice
from appliance.tensors.nested_tensors import Nested, tensors_in
from appliance.trainer.export.program import trace_program, verification_batches
from appliance.trainer.task import Task

MAX_WEIGHT_BYTES = 2_000_000_000
"""An ONNX file is one Protocol Buffers message, of at most 2 GiB with the graph."""
_LIBRARIES = ("onnx", "onnxscript", "onnxruntime")
_MIN_TORCH = "2.6"
_TOLERANCE = 1e-4
"""The allowed error, relative to the largest output. ONNX Runtime fuses operations, and sums in another order."""
_REMEDY = "nothing was written; use --format torch"
_MAX_CAUSE_LENGTH = 200
_FATAL_SEVERITY = 4
"""ONNX Runtime's highest log level."""


def require_onnx() -> None:
    """Raise OperatorError unless the extra ``onnx`` is installed."""
    for package in _LIBRARIES:
        if importlib.util.find_spec(package) is None:
            raise OperatorError(f"--format onnx needs {package}, which is not installed; {install_advice(*_LIBRARIES)}")
    if torch.__version__ < _MIN_TORCH:
        raise OperatorError(
            f"--format onnx needs PyTorch {_MIN_TORCH} or later", remedy="upgrade it, or use --format torch"
        )


def export_onnx(task: Task, predictor: nn.Module, metadata: Mapping[str, str]) -> bytes:
    """Return an ONNX model with the inputs and outputs of ``export_program``. It contains no samples or local paths.

    Raises OperatorError if the conversion fails or changes the predictions.
    """
    tensors = tensors_in([*predictor.parameters(), *predictor.buffers()])
    size = sum(tensor.nbytes for tensor in tensors)
    if size > MAX_WEIGHT_BYTES:
        raise OperatorError(f"the network has {size / 1e9:.1f} GB, but an ONNX file holds at most 2 GB; {_REMEDY}")

    network, program = trace_program(task, predictor)
    with torch.inference_mode():
        batches = verification_batches(task)
        predictions = [network(features) for features in batches]

    inputs = _names(batches[0], default="features")
    outputs = _names(predictions[0], default="predictions")
    for index, name in enumerate(outputs):
        if name in inputs:
            outputs[index] = f"predictions.{name}"

    try:
        with _quiet():
            content = _convert(program, inputs, outputs, metadata)
        session = _open_session(content)
        feeds = [_to_feed(inputs, features) for features in batches]
        results = [session.run(outputs, feed) for feed in feeds]
    except Exception as error:  # the exporter and ONNX Runtime raise many exception types
        raise OperatorError(
            f"the network of the task {task.name} does not run in ONNX ({_root_cause(error)}); {_REMEDY}"
        ) from error

    for result, prediction in zip(results, predictions, strict=True):
        for actual, expected in zip(result, tensors_in(prediction), strict=True):
            if not _is_close(actual, expected):
                raise OperatorError(f"ONNX Runtime's outputs differ from the network's; {_REMEDY}")
    return content


def _to_feed(inputs: list[str], features: Nested) -> dict[str, NDArray[Any]]:
    """Return a batch's tensors as arrays, by the names of the ONNX model's inputs."""
    arrays = map(Tensor.numpy, tensors_in(features))
    return dict(zip(inputs, arrays, strict=True))


def _names(value: Nested, default: str) -> list[str]:
    """Return a name for each tensor: its key in a mapping, or else ``default`` with its position."""
    leaves, _ = pytree.tree_flatten_with_path(value)
    names = []
    for path, leaf in leaves:
        if not isinstance(leaf, Tensor):
            continue
        # ``keystr`` gives "['key']", "[0]" or ".field".
        parts = [pytree.keystr((key,)).strip("[]'.") for key in path]
        if not isinstance(value, Mapping):
            parts.insert(0, default)
        names.append(".".join(parts))
    return names


def _convert(program: ExportedProgram, inputs: list[str], outputs: list[str], metadata: Mapping[str, str]) -> bytes:
    converted = torch.onnx.export(
        program,
        (),
        dynamo=True,
        input_names=inputs,
        output_names=outputs,
        custom_translation_table={torch.ops.aten.log1p.default: _log1p},
        verbose=False,
    )
    assert converted is not None  # noqa: S101 - only the exporter without dynamo returns None

    # The exporter names the batch dimension after a symbol of its own, such as s97.
    batch_symbol = None
    for graph_input in converted.model.graph.inputs:
        if graph_input.shape and graph_input.shape.is_dynamic(0):
            batch_symbol = graph_input.shape[0]
            break

    model = converted.model_proto
    for value in (*model.graph.input, *model.graph.output, *model.graph.value_info):
        for dimension in value.type.tensor_type.shape.dim:
            if dimension.dim_param == str(batch_symbol):
                dimension.dim_param = "batch"

    _remove_annotations(model)
    for key, value in metadata.items():
        model.metadata_props.add(key=key, value=value)
    return bytes(model.SerializeToString())


def _log1p(x: Any) -> Any:
    """Translate ``log1p``, which ONNX lacks. The exporter's own ``Log(1 + x)`` loses all digits of a small ``x``.

    The factor ``x / ((1 + x) - 1)`` cancels the rounding error of the sum (Goldberg 1991, theorem 4).
    """
    from onnxscript import opset18 as op  # noqa: PLC0415 - optional

    one = op.CastLike(1.0, x)
    total = op.Add(one, x)
    rounded_x = op.Sub(total, one)
    # A ratio of infinities would be NaN.
    factor = op.Where(op.Equal(rounded_x, x), one, op.Div(x, rounded_x))
    corrected = op.Mul(op.Log(total), factor)
    return op.Where(op.Equal(total, one), x, corrected)


def _remove_annotations(message: Any) -> None:
    """Remove stack traces, source lines and local paths, which the exporter attaches to nodes, values and graphs."""
    for field, value in message.ListFields():
        if field.name in ("metadata_props", "doc_string"):
            message.ClearField(field.name)
        elif field.message_type is not None:
            is_single_message = hasattr(value, "ListFields")
            children = [value] if is_single_message else value
            for child in children:
                _remove_annotations(child)


def _open_session(content: bytes) -> Any:
    # ONNX Runtime otherwise reports to Microsoft from the moment of its import.
    os.environ["ORT_DISABLE_TELEMETRY"] = "1"
    import onnxruntime  # noqa: PLC0415 - optional

    onnxruntime.set_default_logger_severity(_FATAL_SEVERITY)  # errors are raised, too
    return onnxruntime.InferenceSession(content, providers=["CPUExecutionProvider"])


@contextlib.contextmanager
def _quiet() -> Iterator[None]:
    """Hide the exporter's remarks on its own internals. The verification decides whether the result is right."""
    disabled = logging.root.manager.disable
    logging.disable(logging.WARNING)
    try:
        with warnings.catch_warnings(action="ignore"):
            yield
    finally:
        logging.disable(disabled)


def _root_cause(error: BaseException) -> str:
    """Return the first line of the innermost cause of an error, or the cause's type if it has no text."""
    while error.__cause__ is not None:
        error = error.__cause__

    lines = str(error).splitlines()
    first_line = lines[0] if lines else type(error).__name__
    return first_line[:_MAX_CAUSE_LENGTH]


def _is_close(actual: NDArray[Any], expected: Tensor) -> bool:
    """Return whether an output of ONNX Runtime equals the network's output; floats may differ by the tolerance."""
    reference = expected.numpy()
    if actual.shape != reference.shape or not expected.is_floating_point():
        return np.array_equal(actual, reference)

    tolerance = max(_TOLERANCE, 10 * torch.finfo(expected.dtype).eps)
    finite_values = reference[np.isfinite(reference)]
    largest = np.abs(finite_values).max(initial=0)
    scale = max(1.0, float(largest))
    return np.allclose(actual, reference, rtol=0, atol=tolerance * scale)
