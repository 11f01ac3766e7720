"""Exports a committed model with ``torch.export``, for serving without this package."""

import io
from collections.abc import Mapping

import torch
from torch import Tensor, nn
from torch.export import Dim, ExportedProgram
from torch.fx import GraphModule

from appliance.common.errors import OperatorError
from appliance.trainer.personalization.ensemble import EnsembleModule, PersonalizedModel, network_of
from appliance.trainer.shared_tensors import Network
from appliance.trainer.task import Samples, Task

TORCH_VERSION = str(torch.__version__)

_CHECKED_WITH = (1, 2, 7)
"""Batch sizes with which the exported program is verified."""
_LARGEST_BATCH = 2**40
"""Without an upper bound, PyTorch 2.5 can't export a slice of a batch."""


def program_of(
    task: Task, model: bytes, notes: Mapping[str, str], seed: int = 0, own: PersonalizedModel | None = None
) -> bytes:
    """Return a .pt2 archive whose program maps a batch of raw features to predictions.

    The batch dimension is dynamic. The preprocessing of ``Task.inputs``, such as scaling, is part of the program.

    The archive is meant to be shared, so it contains neither this site's samples nor local paths.

    The program is verified by reloading it and comparing its outputs with the network's on validation samples. Loading
    unpickles parts of the archive, which is safe because this process has just produced the bytes (invariant 8).

    Args:
        task: provides the network.
        model: safetensors bytes.
        extra_files: text files by name, stored in the archive next to the program.
        seed: the study's seed.
        personalized: this site's local model, which is ensembled with ``model``.

    Raises:
        RemoteError: the model does not match the network's layout.
        OperatorError: the export fails, would contain this site's samples, or changes the predictions.
    """
    answers = Network(task, seed).load(model)
    if own is not None:
        own_network = network_of(own.kind, own.model, Network(task, seed).load)
        answers = EnsembleModule(answers, own_network, own.part)
    network = _Program(task, answers).train(mode=False)
    # Zeros, because the archive stores the example. An example of one sample would fix the batch size at 1.
    example = torch.zeros_like(_rows(task, 3))
    try:
        # The default of ``strict`` depends on PyTorch's version.
        shapes = ({0: Dim("batch", max=_LARGEST_BATCH)},)
        program = torch.export.export(network, (example,), dynamic_shapes=shapes, strict=False)
    except Exception as error:
        # PyTorch raises many exception types for networks that it can't export.
        first_line = next(iter(str(error).splitlines()), type(error).__name__)
        raise OperatorError(f"torch.export can't export the network of the task {task.name}: {first_line}") from error
    _require_no_rows(task, program)
    _remove_stack_traces(program)
    file = io.BytesIO()
    torch.export.save(program, file, extra_files=dict(notes))
    content = file.getvalue()
    again = torch.export.load(io.BytesIO(content)).module()
    with torch.inference_mode():
        for inputs in (_rows(task, size) for size in _CHECKED_WITH):
            if not torch.allclose(again(inputs), network(inputs), rtol=1e-5, atol=1e-6):
                raise OperatorError("the exported program's outputs differ from the network's; nothing was written")
    return content


def _require_no_rows(task: Task, program: ExportedProgram) -> None:
    """Raise OperatorError if a tensor of the program shares storage with the task's samples.

    PyTorch saves the entire storage of a view, so even a view of one element would leak all samples.
    """
    in_memory = [rows for rows in (task.training, task.held_out) if isinstance(rows, Samples)]
    data = [_addresses(tensor) for rows in in_memory for tensor in (rows.features, rows.targets)]
    for name, tensor in {**program.state_dict, **program.constants}.items():
        if isinstance(tensor, Tensor) and tensor.layout is torch.strided:
            start, end = _addresses(tensor)
            if any(max(start, first) < min(end, last) for first, last in data):
                raise OperatorError(
                    f"the task {task.name} uses a view of this site's data as the tensor {name}, so the file would "
                    "contain the data; nothing was written"
                )


def _addresses(tensor: Tensor) -> tuple[int, int]:
    storage = tensor.untyped_storage()
    return storage.data_ptr(), storage.data_ptr() + storage.nbytes()


def _remove_stack_traces(program: ExportedProgram) -> None:
    """Remove local paths and source lines, including those in nested graphs such as ``torch.no_grad`` blocks."""
    for module in program.graph_module.modules():
        if isinstance(module, GraphModule):
            for node in module.graph.nodes:
                node.meta.pop("stack_trace", None)


def _rows(task: Task, count: int) -> torch.Tensor:
    """Return the features of ``count`` validation samples, repeating samples if there are too few."""
    places = torch.arange(count) % len(task.held_out)
    features, _ = next(iter(task.held_out.batches([places])))
    return features


class _Program(nn.Module):
    def __init__(self, task: Task, network: nn.Module) -> None:
        super().__init__()
        self.network = network
        self._inputs, self._answers = task.inputs, task.answers

    def forward(self, features: Tensor) -> Tensor:
        return self._answers(self.network(self._inputs(features)))
