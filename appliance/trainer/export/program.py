"""Exports a committed model with ``torch.export``, for serving without this package."""

import io
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.export import Dim, ExportedProgram
from torch.fx import GraphModule
from torch.utils.data import DataLoader

from appliance.common.errors import OperatorError
from appliance.tensors.forward_pass import run_network
from appliance.tensors.nested_tensors import Nested, map_tensors, tensors_in
from appliance.trainer.datasets.sample_count import count_samples
from appliance.trainer.datasets.sample_datasets import UnevenSamplesError, split_indices
from appliance.trainer.personalization.ensemble import EnsembleModule, PersonalizedModel, load_local_network
from appliance.trainer.task import Samples, Stored, Task
from appliance.trainer.training.local_layer_state import LocalLayerState
from appliance.trainer.training.local_layer_store import LocalLayerStore
from appliance.trainer.training.shared_tensors import Network

TORCH_VERSION = str(torch.__version__)

_EXAMPLE_BATCH_SIZE = 3
"""The batch size with which the program is traced."""
_VERIFY_BATCH_SIZES = (1, 2, 7)
"""Batch sizes with which the exported program is verified."""
_SHAPE_SAMPLES = 32
"""The number of validation samples from which the dimensions of varying size are found."""
_MAX_BATCH_SIZE = 2**40
"""Upper bound of the dynamic batch dimension. Without one, PyTorch 2.5 can't export a network that slices its batch."""


def export_program(
    task: Task,
    model: bytes,
    extra_files: Mapping[str, str],
    seed: int = 0,
    personalized: PersonalizedModel | None = None,
    *,
    layer_store: LocalLayerStore | None = None,
    load: Callable[[bytes], nn.Module] | None = None,
) -> bytes:
    """Return a .pt2 archive whose program maps a batch of raw features to predictions.

    The batch dimension is dynamic, and so is any in which the validation samples differ. The preprocessing of
    ``Task.inputs``, such as scaling, is part of the program.

    The archive is meant to be shared, so it contains neither this site's samples nor local paths.

    The program is verified by reloading it and comparing its outputs with the network's on validation samples. Loading
    unpickles parts of the archive, which is safe because this process has just produced the bytes. Data from other
    nodes is never unpickled.

    Args:
        task: provides the network.
        model: safetensors bytes.
        extra_files: text files by name, stored in the archive next to the program.
        seed: the study's seed.
        personalized: this site's local model, which is ensembled with ``model``.
        layer_store: this site's local layers, which a task with local layers needs.
        load: returns the module of a model that is not the task's network.

    Raises:
        RemoteError: the model does not match the network's layout.
        OperatorError: the export fails, would contain this site's samples, or changes the predictions.
    """
    predictor = load_predictor(task, model, seed, personalized, layer_store=layer_store, load=load)
    network, program = trace_program(task, predictor)

    file = io.BytesIO()
    torch.export.save(program, file, extra_files=dict(extra_files))
    content = file.getvalue()

    reloaded = torch.export.load(io.BytesIO(content)).module()
    with torch.inference_mode():
        for inputs in verification_batches(task):
            pairs = zip(tensors_in(reloaded(inputs)), tensors_in(network(inputs)), strict=True)
            if not all(torch.allclose(actual, expected, rtol=1e-5, atol=1e-6) for actual, expected in pairs):
                raise OperatorError("the exported program's outputs differ from the network's; nothing was written")
    return content


def load_predictor(
    task: Task,
    model: bytes,
    seed: int = 0,
    personalized: PersonalizedModel | None = None,
    *,
    layer_store: LocalLayerStore | None = None,
    load: Callable[[bytes], nn.Module] | None = None,
) -> nn.Module:
    """Return the module that predicts. See ``export_program`` for the arguments."""
    if load is None:
        global_network = load_network(task, model, seed, layer_store).module
    else:
        global_network = load(model)
    if personalized is None:
        return global_network

    load_local = load or Network(task, seed).load
    local_network = load_local_network(personalized.kind, personalized.model, load_local)
    return EnsembleModule(global_network, local_network, personalized.weights)


def trace_program(task: Task, predictor: nn.Module) -> tuple[nn.Module, ExportedProgram]:
    """Return the module from raw features to predictions, and its graph without samples or paths."""
    network = _Program(task, predictor).train(mode=False)
    # The archive stores the example input, so use zeros, not real data. A single sample would fix the batch size at 1.
    example = map_tensors(torch.zeros_like, _validation_features(task, _EXAMPLE_BATCH_SIZE))
    shapes = (_dynamic_shapes(task, example),)

    try:
        # The default of ``strict`` depends on PyTorch's version.
        program = torch.export.export(network, (example,), dynamic_shapes=shapes, strict=False)
    except Exception as error:
        # PyTorch raises many exception types for networks that it can't export.
        lines = str(error).splitlines()
        first_line = lines[0] if lines else type(error).__name__
        raise OperatorError(f"torch.export can't export the network of the task {task.name}: {first_line}") from error

    check_no_data_leak(task, {**program.state_dict, **program.constants})
    _remove_stack_traces(program)
    return network, program


def verification_batches(task: Task) -> list[Nested]:
    """Return batches of validation features, of several sizes."""
    return [_validation_features(task, size) for size in _VERIFY_BATCH_SIZES]


def load_network(task: Task, model: bytes, seed: int, layer_store: LocalLayerStore | None) -> Network:
    """Return the task's network with a model and its local layers. Raises OperatorError if the layers are missing."""
    network = Network(task, seed)
    if network.local_names and layer_store is None:
        raise OperatorError(
            f"the task {task.name} has local_layers, which the global model lacks",
            remedy="add --own to include this site's",
        )

    layers = LocalLayerState(network, layer_store)
    layers.load(model)
    if not layers.belong_to_model:
        raise OperatorError(
            "this site has no trained local layers for this version",
            remedy="export a recent version that it has evaluated",
        )

    network.load(model)
    return network


def _dynamic_shapes(task: Task, example: Nested) -> Any:
    """Return the structure of ``example``, with each tensor replaced by its dynamic dimensions by axis."""
    count = min(len(task.held_out), _SHAPE_SAMPLES)
    single_indices = split_indices(torch.arange(count), size=1)
    shapes_by_sample = []
    for features, _ in task.held_out.batches(single_indices):
        shapes_by_sample.append([tensor.shape for tensor in tensors_in(features)])
    shapes_by_tensor = zip(*shapes_by_sample, strict=True)
    batch = Dim("batch", max=_MAX_BATCH_SIZE)

    def dimensions(tensor: Tensor) -> dict[int, object]:
        sample_shapes = next(shapes_by_tensor)  # ``map_tensors`` visits the tensors in the order of ``tensors_in``
        sizes_by_axis = zip(tensor.shape, *sample_shapes, strict=True)
        dynamic: dict[int, object] = {}
        for axis, sizes in enumerate(sizes_by_axis):
            if len(set(sizes)) > 1:
                dynamic[axis] = Dim.AUTO
        if tensor.ndim and len(tensor) == _EXAMPLE_BATCH_SIZE:
            dynamic[0] = batch
        return dynamic

    return map_tensors(dimensions, example)


def check_no_data_leak(task: Task, tensors: Mapping[str, object]) -> None:
    """Raise OperatorError if a tensor to export shares storage with the task's samples.

    PyTorch saves the entire storage of a view, so even a view of one element would leak all samples.
    """
    data_ranges: list[tuple[int, int]] = []
    for dataset in (task.training, task.held_out):
        data_ranges.extend(_data_ranges(dataset, count=count_samples(dataset), seen=set()))

    for name, tensor in tensors.items():
        if not isinstance(tensor, Tensor) or tensor.layout is not torch.strided:
            continue
        start, end = _storage_range(tensor)
        for data_start, data_end in data_ranges:
            overlaps = max(start, data_start) < min(end, data_end)
            if overlaps:
                raise OperatorError(
                    f"the task {task.name} uses a view of this site's data as the tensor {name}, so the file would "
                    "contain the data; nothing was written"
                )


def _data_ranges(value: Any, count: int, seen: set[int]) -> Iterator[tuple[int, int]]:
    """Yield the start and end address of each array in a dataset that holds samples.

    Args:
        value: the dataset, or something that it contains.
        count: an array or a container of at least this length holds samples. A shorter array is taken for a constant.
        seen: the ids of the values that were already searched.
    """
    if id(value) in seen:
        return
    seen.add(id(value))

    if isinstance(value, Samples):
        for tensor in tensors_in((value.features, value.targets)):
            yield _storage_range(tensor)
    elif isinstance(value, Tensor | np.ndarray):
        length = value.shape[0] if value.ndim else 1
        if length < count:
            return
        if isinstance(value, np.ndarray):
            yield np.lib.array_utils.byte_bounds(value)
        elif value.layout is torch.strided:
            yield _storage_range(value)
    elif isinstance(value, list | tuple | dict):
        items = value.values() if isinstance(value, dict) else value
        item_count = 0 if len(value) >= count else count  # inside a sample, arrays of any length are data
        for item in items:
            yield from _data_ranges(item, item_count, seen)
    elif isinstance(value, DataLoader):
        yield from _data_ranges(value.dataset, count, seen)
    elif isinstance(value, Stored) or (count > 0 and _is_dataset(value)):
        for attribute in vars(value).values():
            attribute_count = min(count, len(value))
            yield from _data_ranges(attribute, attribute_count, seen)


def _is_dataset(value: object) -> bool:
    has_items = all(hasattr(value, name) for name in ("__getitem__", "__len__", "__dict__"))
    return has_items and not isinstance(value, nn.Module | Mapping | type)


def _storage_range(tensor: Tensor) -> tuple[int, int]:
    """Return the start and end address of a tensor's whole storage."""
    storage = tensor.untyped_storage()
    return storage.data_ptr(), storage.data_ptr() + storage.nbytes()


def _remove_stack_traces(program: ExportedProgram) -> None:
    """Remove local paths and source lines, including those in nested graphs such as ``torch.no_grad`` blocks."""
    for module in program.graph_module.modules():
        if isinstance(module, GraphModule):
            for node in module.graph.nodes:
                node.meta.pop("stack_trace", None)


def _validation_features(task: Task, count: int) -> Nested:
    """Return the features of ``count`` validation samples, repeating samples if there are too few or shapes differ."""
    indices = torch.arange(count) % len(task.held_out)
    try:
        features, _ = next(iter(task.held_out.batches([indices])))
    except UnevenSamplesError:
        repeated_index = indices[-1:].repeat(count)
        features, _ = next(iter(task.held_out.batches([repeated_index])))

    # torch.export accepts no other mappings, such as a tokenizer's BatchEncoding.
    return dict(features) if isinstance(features, Mapping) else features


class _Program(nn.Module):
    """Maps raw features to predictions: ``Task.inputs``, the network, and ``Task.answers``."""

    def __init__(self, task: Task, network: nn.Module) -> None:
        super().__init__()
        self.network = network
        self._task = task

    def forward(self, features: Nested) -> Nested:
        outputs = run_network(self._task, self.network, features)
        return self._task.answers(outputs)
