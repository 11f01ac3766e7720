"""The gradients of a chunk of samples, from one forward and one backward pass (book-keeping; Bu et al. 2023).

Kernels round differently for a chunk than for one sample, and crafted weights can amplify that to a whole clipped
gradient. No sample may therefore decide how another one is computed:

- Whether samples run in chunks, and of which size, depends only on the model and on their own signature, which is
  probed with a synthetic sample.
- Each sample has an independent slot (see ``slots``), and ``vmap`` keeps the slots apart, if the model uses only
  ``allowed_operators``.
- Every chunk takes the synthetic sample's path through the model's code, or fails.
- Empty slots hold the synthetic sample, which has passed in every slot. So a chunk fails only if one of its samples
  fails in its own slot.
- A sample has its own random numbers for dropout, also in a retry, and ``vmap`` rejects any other draw.
- Each sum over a sample's positions is formed in its slot, because cancellation can amplify its rounding too.
"""

import random
import warnings
from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor, nn
from torch.autograd.graph import disable_saved_tensors_hooks
from torch.nn.modules import module as module_hooks

from appliance.dp_sgd.allowed_operators import OperatorSurvey
from appliance.dp_sgd.interception import RankOne, Substitution, Survey
from appliance.dp_sgd.sample_gradients import SampleGradients
from appliance.dp_sgd.samples import Sample, SampleLoss, synthesize
from appliance.dp_sgd.slots import Chunk, compute_chunks, expected_chunks
from appliance.tensors.backward_pass import Gradients, compute_gradients, find_custom_functions
from appliance.tensors.module_snapshot import ModuleSnapshot
from appliance.tensors.nested_tensors import Nested, map_tensors, tensors_in
from appliance.tensors.seeding import secret_seed

_MIN_BATCH_SIZE = 8
"""In smaller batches, the probe costs more than chunks save."""
_CHUNK_SIZES = (2, 3, 4, 6, 8, 12, 16, 24, 32, 48, 64, 96, 128, 192, 256, 384, 512)
_MAX_CHUNK_ELEMENTS = 2**25
_MAX_SAMPLE_ELEMENTS = 2**14
_TOKEN_MULTIPLE = 16
_PROBE_TOLERANCE = 1e-3

# Rough costs in nanoseconds. Measuring them would let the machine's load, and so the data, choose the chunks.
_CALL_COST = 150_000
_WEIGHT_COST = 2
_ELEMENT_COST = 2
_PRODUCT_COST = 0.1
_ALONE_FACTOR = 0.75
"""The cost of a sample without vmap, relative to a chunk with one slot."""

RowLosses = Callable[[Nested, Nested], list[Tensor]]
"""Returns the loss of each row of a batch. A row is clipped at least as much as for any further loss in the list."""


class Plan(NamedTuple):
    """How the samples of one signature are computed. It is public.

    Attributes:
        size: the number of slots in a chunk.
        filler: the synthetic sample.
        rank_one: the weights whose gradients stay in two factors.
        draws: the number of random numbers for each sample.
        path: the calls of the forward pass.
    """

    size: int
    filler: Sample
    rank_one: RankOne
    draws: int
    path: list[str | None]


class BookKeeper:
    """Computes chunks of any model's samples, under ``vmap``. Each method leaves the model in the snapshot's state."""

    def __init__(self, model: nn.Module, sample_loss: SampleLoss, snapshot: ModuleSnapshot, batch_size: float) -> None:
        """``batch_size`` is the expected size, which must be public."""
        self._parameters = [parameter for parameter in model.parameters() if parameter.requires_grad]
        self._sample_loss = sample_loss
        self._snapshot = snapshot
        self._batch_size = batch_size
        self._weight_count = sum(parameter.numel() for parameter in model.parameters())

        # On a GPU, a synthetic index that is out of range would break the device.
        is_on_cpu = all(parameter.is_cpu for parameter in self._parameters)
        is_compiled = any(_is_compiled(module) for module in model.modules())
        is_suitable = is_on_cpu and not is_compiled and not _has_gradient_hooks(model)
        self._may_use_chunks = batch_size >= _MIN_BATCH_SIZE and is_suitable

        # vmap loops over the samples for such an operator, which is still correct.
        warnings.filterwarnings("ignore", "There is a performance drop because we have not yet implemented")

    def plan(self, sample: Sample) -> Plan | None:
        """Return the plan for a sample's signature; None if such samples must run alone. Raises what the model does."""
        if not self._may_use_chunks or _may_have_rare_shape(sample):
            return None

        filler = synthesize(sample)
        generator_states = _generator_states()
        survey = Survey(self._parameters)
        operators = OperatorSurvey()
        try:
            loss = self._run_survey(filler, survey, operators)
            if None in survey.path or operators.unknown or find_custom_functions(loss):
                return None
            plan = self._choose_plan(survey, filler)
            if not self._is_faster_than_alone(survey, plan) or _generator_states() != generator_states:
                return None
            expected = compute_gradients(loss, self._parameters)
        finally:
            self._snapshot.restore()

        fillers = map_tensors(lambda tensor: tensor[None], filler)
        probed = self._compute(plan, fillers, Chunk(plan.size, {0: 0}), torch.ones(1, plan.draws))
        return plan if _agrees(probed, expected, self._parameters) else None

    def compute(
        self, plan: Plan, samples: Sample, chunk: Chunk, on_failure: Callable[[int, Exception], None]
    ) -> Iterator[SampleGradients]:
        """Yield the gradients of a chunk of stacked samples, in several parts if any sample fails."""
        numbers = torch.empty(len(chunk.occupants), plan.draws, dtype=torch.float32)
        if plan.draws:
            np.random.default_rng(secret_seed()).random(dtype=np.float32, out=numbers.numpy())
        rows = {slot: row for row, slot in enumerate(chunk.occupants)}

        def compute_part(part: Chunk) -> SampleGradients:
            part_numbers = numbers if part is chunk else numbers[[rows[slot] for slot in part.occupants]]
            return self._compute(plan, samples, part, part_numbers)

        return compute_chunks([chunk], compute_part, on_failure)

    def _run_survey(self, filler: Sample, survey: Survey, operators: OperatorSurvey) -> Tensor:
        """Return one sample's loss. Code that asks whether vmap is active takes the path of a chunk."""
        losses = []

        def run(unused: Tensor) -> Tensor:
            with survey, operators:
                losses.append(self._sample_loss(*filler))
            return unused

        torch.vmap(run, randomness="error")(torch.zeros(1))
        return losses[0]

    def _choose_plan(self, survey: Survey, filler: Sample) -> Plan:
        rank_one = survey.find_rank_one()
        max_size = _MAX_CHUNK_ELEMENTS / self._count_slot_elements(survey, rank_one)
        sizes = [size for size in _CHUNK_SIZES if size <= min(max_size, 2 * self._batch_size)]
        size = min(sizes, key=lambda each: self._estimate_cost(survey, rank_one, each), default=1)
        return Plan(size=size, filler=filler, rank_one=rank_one, draws=survey.draws, path=survey.path)

    def _count_slot_elements(self, survey: Survey, rank_one: RankOne) -> int:
        formed = [parameter for index, parameter in enumerate(self._parameters) if index not in rank_one]
        return survey.elements + survey.draws + 4 * sum(parameter.numel() for parameter in formed)

    def _estimate_cost(self, survey: Survey, rank_one: RankOne, size: int) -> float:
        slot_cost = _ELEMENT_COST * self._count_slot_elements(survey, rank_one) + _PRODUCT_COST * survey.products
        chunk_cost = _CALL_COST * survey.calls + _WEIGHT_COST * self._weight_count + size * slot_cost
        probes = 1
        return (expected_chunks(self._batch_size, size) + probes) * chunk_cost

    def _is_faster_than_alone(self, survey: Survey, plan: Plan) -> bool:
        cost_alone = _ALONE_FACTOR * self._estimate_cost(survey, {}, 1)
        return plan.size > 1 and self._estimate_cost(survey, plan.rank_one, plan.size) < cost_alone

    def _compute(self, plan: Plan, samples: Sample, chunk: Chunk, numbers: Tensor) -> SampleGradients:
        """``numbers`` has a row of random numbers for each of the chunk's samples."""
        device = self._parameters[0].device
        slots = torch.from_numpy(np.fromiter(chunk.occupants, np.int64)).to(device)
        indices = torch.from_numpy(np.fromiter(chunk.occupants.values(), np.int64)).to(device)
        fillers = iter(tensors_in(plan.filler))

        def fill(rows: Tensor, filler: Tensor) -> Tensor:
            filled = filler.new_empty((plan.size, *filler.shape))  # the layout selects kernels, so no sample sets it
            filled.copy_(filler)
            return filled.index_copy_(0, slots, rows)

        def take_occupied(rows: Tensor) -> Tensor:
            return rows.index_select(0, slots).reshape(len(chunk.occupants), -1).float()

        def backpropagate(losses: Tensor, *, retain_graph: bool) -> dict[int, Tensor]:
            sources = [*leaves.values(), *self._parameters]
            gradients = torch.autograd.grad(losses.sum(), sources, retain_graph=retain_graph, allow_unused=True)
            if any(gradient is not None for gradient in gradients[len(leaves) :]):
                raise NotImplementedError("a use of a parameter that was not intercepted")
            by_index = zip(leaves, gradients, strict=False)
            return {index: take_occupied(rows) for index, rows in by_index if rows is not None}

        filled_samples = map_tensors(lambda stacked: fill(stacked.index_select(0, indices), next(fillers)), samples)
        filled_numbers = numbers.new_ones((plan.size, plan.draws))
        if plan.draws:
            filled_numbers.index_copy_(0, slots, numbers)
        leaves = self._make_leaves(plan)
        try:
            (losses, *further_losses), inputs = self._forward(plan, filled_samples, leaves, filled_numbers)
            further_rows = [backpropagate(further, retain_graph=True) for further in further_losses]
            rows = backpropagate(losses, retain_graph=False)
        finally:
            self._snapshot.restore()

        return SampleGradients(
            indices=indices,
            losses=losses.detach().index_select(0, slots),
            rows=rows,
            inputs={index: take_occupied(layer_inputs) for index, layer_inputs in inputs.items()},
            biases=plan.rank_one,
            further_rows=further_rows,
        )

    def _make_leaves(self, plan: Plan) -> dict[int, Tensor]:
        """Return the leaves for ``Substitution``, with a first axis for the slots."""
        biases = set(plan.rank_one.values())
        leaves = {}
        for index, parameter in enumerate(self._parameters):
            if index in plan.rank_one:
                zeros = parameter.new_zeros(parameter.shape[0])
                leaves[index] = zeros.expand(plan.size, -1).requires_grad_()
            elif index not in biases:
                shared = parameter.detach().expand(plan.size, *parameter.shape)
                # A model may write to a parameter, and no other slot may read that.
                leaves[index] = shared.clone(memory_format=torch.contiguous_format).requires_grad_()
        return leaves

    def _forward(
        self, plan: Plan, samples: Sample, leaves: dict[int, Tensor], numbers: Tensor
    ) -> tuple[list[Tensor], dict[int, Tensor]]:
        """Return the slots' losses, as ``RowLosses`` does, and the inputs of the layers in ``plan.rank_one``."""

        def forward_slot(
            sample: Sample, slot_leaves: dict[int, Tensor], slot_numbers: Tensor
        ) -> tuple[Tensor, dict[int, Tensor]]:
            substitution = Substitution(self._parameters, plan.rank_one, slot_leaves, slot_numbers)
            with substitution:
                loss = self._sample_loss(*sample)
            if substitution.path != plan.path:
                raise RuntimeError("the model has taken another path than for the synthetic sample")
            return loss.reshape(()), substitution.inputs

        with disable_saved_tensors_hooks("such a hook would see the activations of all slots"):
            losses, inputs = torch.vmap(forward_slot, randomness="error")(samples, leaves, numbers)
        return [losses], inputs


class MlpBookKeeper(BookKeeper):
    """Computes the chunks of a built-in MLP. It keeps no state and mixes no rows, so it needs no ``vmap`` or probe."""

    def __init__(self, model: nn.Module, row_losses: RowLosses, batch_size: float) -> None:
        super().__init__(model, lambda *sample: row_losses(*sample)[0], ModuleSnapshot(), batch_size)
        self._row_losses = row_losses
        self._plan: Plan | None = None

    def plan(self, sample: Sample) -> Plan:
        """Return the one plan. All rows have the same signature, and the weights don't decide what the model calls."""
        if self._plan is None:
            filler = synthesize(sample)
            survey = Survey(self._parameters)
            with survey:
                self._sample_loss(*filler)
            self._plan = self._choose_plan(survey, filler)
        return self._plan

    def _forward(
        self, plan: Plan, samples: Sample, leaves: dict[int, Tensor], numbers: Tensor
    ) -> tuple[list[Tensor], dict[int, Tensor]]:
        batch = map_tensors(lambda stacked: stacked.squeeze(1), samples)
        substitution = Substitution(self._parameters, plan.rank_one, leaves, numbers)
        with substitution:
            losses = self._row_losses(*batch)
        return losses, substitution.inputs


def _is_compiled(module: nn.Module) -> bool:
    if isinstance(module, torch.jit.ScriptModule):
        return True
    return hasattr(module, "_orig_mod") or getattr(module, "_compiled_call_impl", None) is not None


def _has_gradient_hooks(model: nn.Module) -> bool:
    """A chunk would skip them, and the probe can't show that if they change only some gradients."""
    if module_hooks._global_backward_hooks or module_hooks._global_backward_pre_hooks:
        return True
    has_module_hooks = any(module._backward_hooks or module._backward_pre_hooks for module in model.modules())
    return has_module_hooks or any(parameter._backward_hooks for parameter in model.parameters())


def _may_have_rare_shape(sample: Sample) -> bool:
    """Return whether a sample is large, or has tokens without padding. Each shape needs its own probe and chunks."""
    inputs, _ = sample
    if sum(tensor.numel() for tensor in tensors_in(sample)) > _MAX_SAMPLE_ELEMENTS:
        return True
    return any(tensor.dtype == torch.int64 and tensor.numel() % _TOKEN_MULTIPLE for tensor in tensors_in(inputs))


def _generator_states() -> tuple[object, ...]:
    """Return the states of the global generators. vmap would share a draw from Python or NumPy within a chunk."""
    _, keys, *position = np.random.get_state()
    return random.getstate(), np.asarray(keys).tobytes(), position, torch.get_rng_state().numpy().tobytes()


def _agrees(probed: SampleGradients, expected: Gradients, parameters: Sequence[Tensor]) -> bool:
    """Return whether a chunk has given one sample's gradients. Under vmap, a model may skip a hook, for example."""
    references = {index: gradient.to_dense() for index, gradient in enumerate(expected) if gradient is not None}
    if probed.parameter_norms()[0].keys() != references.keys():
        return False

    gradients = [torch.zeros_like(parameter, dtype=torch.float32) for parameter in parameters]
    probed.add_to(gradients, torch.ones(1))
    for index, reference in references.items():
        error = torch.dist(gradients[index], reference)
        allowed = _PROBE_TOLERANCE * (torch.linalg.vector_norm(reference) + _PROBE_TOLERANCE)
        if not error <= allowed:  # also NaN
            return False
    return True
