"""A committed model as a program that runs without this package: ``torch.export``, for serving."""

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
"""Batch sizes for checking the program."""
_LARGEST_BATCH = 2**40
"""Without an upper bound, PyTorch 2.5 can't export a slice of a batch."""


def program_of(
    task: Task, model: bytes, notes: Mapping[str, str], seed: int = 0, own: PersonalizedModel | None = None
) -> bytes:
    """Return a .pt2 file with a program that takes a batch of rows, as the task's data has them, and returns answers.

    Batches may have any size. What ``Task.inputs`` does with the rows, such as scaling, is part of the program.

    The file is meant for other people, so it holds no row of this site and no path of this machine.

    To check the program, it is loaded again from these bytes, and must give the network's answers for held-out rows.
    Loading unpickles parts of the file. That is safe here, because this process has made the bytes itself (invariant
    8).

    Args:
        task: whose network it is.
        model: safetensors bytes.
        notes: texts by file name, which are stored in the archive beside the program.
        seed: the study's.
        own: this site's own model, which then has its part in the program's answers.

    Raises:
        RemoteError: the model is not of the network's layout.
        OperatorError: the network can't be exported, holds this site's rows, or answers differently as a program.
    """
    answers = Network(task, seed).load(model)
    if own is not None:
        own_network = network_of(own.kind, own.model, Network(task, seed).load)
        answers = EnsembleModule(answers, own_network, own.part)
    network = _Program(task, answers).train(mode=False)
    # Zeros, because the file stores the example. With an example of one row, a batch would always have to be one.
    example = torch.zeros_like(_rows(task, 3))
    try:
        # The default of ``strict`` depends on PyTorch's version.
        shapes = ({0: Dim("batch", max=_LARGEST_BATCH)},)
        program = torch.export.export(network, (example,), dynamic_shapes=shapes, strict=False)
    except Exception as error:
        # PyTorch raises many classes of errors for a plug-in's network that it can't export.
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
                raise OperatorError("the exported program does not say what the network says; nothing was written")
    return content


def _require_no_rows(task: Task, program: ExportedProgram) -> None:
    """Raise OperatorError if a tensor of the program is a view of the task's rows.

    PyTorch saves the whole storage of a view, so even a single number would take all rows along.
    """
    in_memory = [rows for rows in (task.training, task.held_out) if isinstance(rows, Samples)]
    data = [_addresses(tensor) for rows in in_memory for tensor in (rows.features, rows.targets)]
    for name, tensor in {**program.state_dict, **program.constants}.items():
        if isinstance(tensor, Tensor) and tensor.layout is torch.strided:
            start, end = _addresses(tensor)
            if any(max(start, first) < min(end, last) for first, last in data):
                raise OperatorError(
                    f"the task {task.name} uses a part of this site's rows as the tensor {name}, so the file would "
                    "contain them; nothing was written"
                )


def _addresses(tensor: Tensor) -> tuple[int, int]:
    storage = tensor.untyped_storage()
    return storage.data_ptr(), storage.data_ptr() + storage.nbytes()


def _remove_stack_traces(program: ExportedProgram) -> None:
    """Remove this machine's paths and source lines, also from nested graphs such as those of ``torch.no_grad``."""
    for module in program.graph_module.modules():
        if isinstance(module, GraphModule):
            for node in module.graph.nodes:
                node.meta.pop("stack_trace", None)


def _rows(task: Task, count: int) -> torch.Tensor:
    """Return ``count`` held-out rows."""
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
