"""Per-sample gradients for several samples at once, with ``torch.func.vmap``.

Its kernels round differently from those for one sample, and crafted weights can amplify that to a whole clipped
gradient. No sample may therefore decide how another one is computed:

- The path depends only on the model and on the sample's own signature, which is probed with synthetic values.
- A chunk has one signature and a fixed size, and each sample has an independent slot in it (see ``slots``).
- The computation draws no random numbers. Otherwise a sample could fail in one attempt and pass in the next, and
  another sample would decide how many attempts it gets.
"""

import math
import random
import warnings
from collections.abc import Callable, Hashable, Sequence
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from appliance.tensors.backward_pass import compute_gradients
from appliance.tensors.module_snapshot import ModuleSnapshot
from appliance.tensors.nested_tensors import CPU, Nested, map_tensors, tensors_in

MIN_BATCH_SIZE = 30
"""In smaller batches, the probe and the empty slots cost more than vmap saves."""

# These bound a chunk's memory. Beyond them, the arithmetic outweighs the overhead that vmap saves.
_MAX_CHUNK_SIZE = 32
_MAX_PARAMETERS = 2**19
_MAX_SAMPLE_ELEMENTS = 2**14

_PROBE_TOLERANCE = 1e-3

Sample = tuple[Nested, Nested]
"""The inputs and the target of a batch of one sample."""
SampleLoss = Callable[[Nested, Nested], Tensor]


def is_vectorizable(model: nn.Module) -> bool:
    """Return whether a model is small, on the CPU and not compiled."""
    parameters = [parameter for parameter in model.parameters() if parameter.requires_grad]
    if sum(parameter.numel() for parameter in parameters) > _MAX_PARAMETERS:
        return False
    if any(parameter.device != CPU for parameter in parameters):
        return False
    return not any(_is_compiled(module) for module in model.modules())


def choose_chunk_size(batch_size: float) -> int:
    """Return the number of slots for an expected batch size. More slots need fewer calls, but more stay empty."""
    size = math.ceil(1.5 * math.sqrt(batch_size))
    return min(size, _MAX_CHUNK_SIZE)


def _is_compiled(module: nn.Module) -> bool:
    if isinstance(module, torch.jit.ScriptModule):
        return True
    return hasattr(module, "_orig_mod") or getattr(module, "_compiled_call_impl", None) is not None


def find_signature(value: Any) -> Hashable | None:
    """Return a sample's structure, shapes and dtypes; None unless it consists of plain tensors on the CPU."""
    value_type = type(value)
    if value_type is Tensor:
        is_plain = value.layout is torch.strided and value.is_cpu
        if not is_plain or value.is_nested or value.requires_grad:
            return None
        return value.dtype, value.shape

    if value_type is dict:
        items = value.items()
    elif value_type in (tuple, list):
        items = enumerate(value)
    else:
        return None

    parts = tuple((key, find_signature(item)) for key, item in items)
    if any(part is None for _, part in parts):
        return None
    signature: tuple[object, ...] = (value_type, parts)
    return signature


class _LossModule(nn.Module):
    """Lets ``functional_call`` replace a model's parameters while any function of that model runs."""

    def __init__(self, model: nn.Module, sample_loss: SampleLoss) -> None:
        super().__init__()
        self.model = model
        self._sample_loss = sample_loss

    def forward(self, inputs: Nested, target: Nested) -> Tensor:
        return self._sample_loss(inputs, target).reshape(())


class VectorizedGradients:
    """Computes the gradients of chunks. Each method leaves the model in the snapshot's state."""

    def __init__(self, model: nn.Module, sample_loss: SampleLoss, snapshot: ModuleSnapshot) -> None:
        self._module = _LossModule(model, sample_loss)
        self._snapshot = snapshot
        self._parameters = {name: tensor for name, tensor in self._module.named_parameters() if tensor.requires_grad}
        # vmap loops over the samples for such an operator, which is still correct.
        warnings.filterwarnings("ignore", "There is a performance drop because we have not yet implemented")

    def compute(self, samples: Sequence[Sample]) -> tuple[list[Tensor], Tensor]:
        """Return each parameter's gradients, flattened to one row for each sample, and the losses."""
        chunk = _stack(samples)
        differentiate = torch.func.grad_and_value(self._functional_loss)
        vectorized = torch.func.vmap(differentiate, in_dims=(None, 0), randomness="error")
        try:
            with torch.no_grad():  # the transform ignores this, but no outer graph is recorded
                gradients, losses = vectorized(self._parameters, chunk)
        finally:
            self._snapshot.restore()
        return [gradients[name].reshape(len(samples), -1) for name in self._parameters], losses

    def _functional_loss(self, parameters: dict[str, Any], sample: Sample) -> Tensor:
        loss: Tensor = torch.func.functional_call(self._module, parameters, sample)
        return loss

    def probe(self, sample: Sample) -> set[int] | None:
        """Return the indices of the parameters that get a gradient; None if samples like this one must run alone.

        Only the sample's signature is used. The model must write nothing, draw nothing, and agree with vmap.
        """
        inputs, _ = sample
        if sum(tensor.numel() for tensor in tensors_in(sample)) > _MAX_SAMPLE_ELEMENTS:
            return None
        if any(tensor.dtype == torch.int64 for tensor in tensors_in(inputs)):
            return None  # tokens often differ in length, and each length would fill a chunk of its own

        synthetic = _synthesize(sample)
        generator_states = _generator_states()
        try:
            expected = compute_gradients(self._module(*synthetic), list(self._parameters.values()))
            if self._snapshot.has_changed() or _generator_states() != generator_states:
                return None
        finally:
            self._snapshot.restore()

        gradients, _ = self.compute([synthetic])
        for rows, reference in zip(gradients, expected, strict=True):
            if not _agrees(rows[0], reference):
                return None
        return {index for index, reference in enumerate(expected) if reference is not None}


def _stack(samples: Sequence[Sample]) -> Any:
    """Stack samples of one signature. The result's memory layout, which selects kernels, depends on none of them."""
    columns = zip(*map(tensors_in, samples), strict=True)

    def stack_next(first: Tensor) -> Tensor:
        stacked = torch.empty((len(samples), *first.shape), dtype=first.dtype)
        return torch.stack(next(columns), out=stacked)

    return map_tensors(stack_next, samples[0])


def _synthesize(sample: Sample) -> Sample:
    """Return a sample of the same signature. Its target is 0, which is valid as a label and as a probability."""
    inputs, target = sample
    generator = torch.Generator().manual_seed(0)

    def zeros(tensor: Tensor) -> Tensor:
        return torch.zeros(tensor.shape, dtype=tensor.dtype)  # zeros_like would copy the sample's strides

    def synthesize(tensor: Tensor) -> Tensor:
        if tensor.is_floating_point():
            return torch.rand(tensor.shape, dtype=tensor.dtype, generator=generator)
        return zeros(tensor)

    return map_tensors(synthesize, inputs), map_tensors(zeros, target)


def _generator_states() -> tuple[object, ...]:
    """Return the states of the global generators. vmap would share a draw from Python or NumPy within a chunk."""
    _, keys, *position = np.random.get_state()
    return random.getstate(), np.asarray(keys).tobytes(), position, torch.get_rng_state().numpy().tobytes()


def _agrees(gradient: Tensor, reference: Tensor | None) -> bool:
    """Return whether vmap has found a gradient. It misses a use of the parameter through another reference."""
    if reference is None:
        return not gradient.any()
    flat_reference = reference.to_dense().flatten()
    error = torch.dist(gradient, flat_reference)
    return bool(error <= _PROBE_TOLERANCE * (torch.linalg.vector_norm(flat_reference) + _PROBE_TOLERANCE))
