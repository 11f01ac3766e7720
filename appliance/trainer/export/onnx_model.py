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
from torch import Tensor, nn
from torch.export import ExportedProgram
from torch.utils import _pytree as pytree

from appliance.common.errors import OperatorError
from appliance.trainer.export.program import trace_program, verification_batches
from appliance.trainer.task import Task
from appliance.trainer.tensors.nested_tensors import Nested, tensors_in

MAX_WEIGHT_BYTES = 2_000_000_000
"""An ONNX file is one Protocol Buffers message, of at most 2 GiB with the graph."""
_MIN_TORCH = "2.6"
_TOLERANCE = 1e-4
"""The allowed error, relative to the largest output. ONNX Runtime fuses operations, and sums in another order."""
_REMEDY = "nothing was written; use --format torch"


def require_onnx() -> None:
    """Raise OperatorError unless the extra ``onnx`` is installed."""
    if not all(map(importlib.util.find_spec, ("onnx", "onnxscript", "onnxruntime"))):
        raise OperatorError("--format onnx needs the extra onnx: pip install 'p2pfl-node[onnx]'")
    if torch.__version__ < _MIN_TORCH:
        raise OperatorError(f"--format onnx needs PyTorch {_MIN_TORCH} or later; upgrade it, or use --format torch")


def export_onnx(task: Task, predictor: nn.Module, metadata: Mapping[str, str]) -> bytes:
    """Return an ONNX model with the inputs and outputs of ``export_program``, and likewise no samples or paths.

    Raises OperatorError if the conversion fails or changes the predictions.
    """
    size = sum(tensor.nbytes for tensor in tensors_in([*predictor.parameters(), *predictor.buffers()]))
    if size > MAX_WEIGHT_BYTES:
        raise OperatorError(f"the network has {size / 1e9:.1f} GB, but an ONNX file holds at most 2 GB; {_REMEDY}")
    network, program = trace_program(task, predictor)
    with torch.inference_mode():
        cases = [(features, network(features)) for features in verification_batches(task)]
    inputs, outputs = _names(cases[0][0], "features"), _names(cases[0][1], "predictions")
    outputs = [f"predictions.{name}" if name in inputs else name for name in outputs]
    try:
        with _quiet():
            content = _convert(program, inputs, outputs, metadata)
        session = _open_session(content)
        feeds = [dict(zip(inputs, map(Tensor.numpy, tensors_in(features)), strict=True)) for features, _ in cases]
        results = [session.run(outputs, feed) for feed in feeds]
    except Exception as error:  # the exporter and ONNX Runtime raise many exception types
        raise OperatorError(
            f"the network of the task {task.name} does not run in ONNX ({_root_cause(error)}); {_REMEDY}"
        ) from error
    for (_, expected), found in zip(cases, results, strict=True):
        if not all(_is_close(*pair) for pair in zip(found, tensors_in(expected), strict=True)):
            raise OperatorError(f"ONNX Runtime's outputs differ from the network's; {_REMEDY}")
    return content


def _names(value: Nested, default: str) -> list[str]:
    """Return a name for each tensor: its key in a mapping, or else ``default`` with its position."""
    leaves = pytree.tree_flatten_with_path(value)[0]
    paths = [[pytree.keystr((key,)).strip("[]'.") for key in path] for path, leaf in leaves if isinstance(leaf, Tensor)]
    return [".".join(path if isinstance(value, Mapping) else [default, *path]) for path in paths]


def _convert(program: ExportedProgram, inputs: list[str], outputs: list[str], metadata: Mapping[str, str]) -> bytes:
    converted = torch.onnx.export(program, (), dynamo=True, input_names=inputs, output_names=outputs, verbose=False)
    assert converted is not None  # noqa: S101 - only the exporter without dynamo returns None
    # The exporter names the batch dimension after a symbol of its own, such as s97.
    graph = converted.model.graph
    batch = next((each.shape[0] for each in graph.inputs if each.shape and each.shape.is_dynamic(0)), None)
    model = converted.model_proto
    for value in (*model.graph.input, *model.graph.output, *model.graph.value_info):
        for dimension in value.type.tensor_type.shape.dim:
            if dimension.dim_param == str(batch):
                dimension.dim_param = "batch"
    _remove_annotations(model)
    for key, value in metadata.items():
        model.metadata_props.add(key=key, value=value)
    return bytes(model.SerializeToString())


def _remove_annotations(message: Any) -> None:
    """Remove stack traces, source lines and local paths, which the exporter attaches to nodes, values and graphs."""
    for field, value in message.ListFields():
        if field.name in ("metadata_props", "doc_string"):
            message.ClearField(field.name)
        elif field.message_type is not None:
            for each in [value] if hasattr(value, "ListFields") else value:
                _remove_annotations(each)


def _open_session(content: bytes) -> Any:
    # ONNX Runtime otherwise reports to Microsoft from the moment of its import.
    os.environ["ORT_DISABLE_TELEMETRY"] = "1"
    import onnxruntime  # noqa: PLC0415 - optional

    onnxruntime.set_default_logger_severity(4)  # errors are raised, too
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
    while error.__cause__ is not None:
        error = error.__cause__
    return next(iter(str(error).splitlines()), type(error).__name__)[:200]


def _is_close(found: Any, expected: Tensor) -> bool:
    wanted = expected.numpy()
    if found.shape != wanted.shape or not expected.is_floating_point():
        return np.array_equal(found, wanted)
    tolerance = max(_TOLERANCE, 10 * torch.finfo(expected.dtype).eps)
    scale = max(1.0, float(np.abs(wanted[np.isfinite(wanted)]).max(initial=0)))
    return np.allclose(found, wanted, rtol=0, atol=tolerance * scale)
