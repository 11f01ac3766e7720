"""Tells bad data from a diverged model, and finds the bad sample.

A sample is bad if even a newly initialized network fails on it. NaN that the network or the loss handles, such as a
missing value in a table, is therefore valid. Rounds come here only after a failure. Samples are examined on the CPU:
after an index out of range, a CUDA device is unusable for the rest of the process.
"""

import contextlib
import copy
import functools
from collections.abc import Callable, Hashable, Iterator
from dataclasses import KW_ONLY, dataclass
from typing import Literal, NoReturn

import torch
from torch import Tensor, nn

from appliance.aggregation.column_statistics import POOLED_BUFFER
from appliance.common.clock import Clock, system_clock
from appliance.common.errors import OperatorError
from appliance.protocol.model_metadata import MAX_LOSS
from appliance.trainer.datasets.sample_datasets import Batch, UnevenSamplesError, batch_to, split_indices
from appliance.trainer.task import Task
from appliance.trainer.tensors.classification import (
    IGNORE_INDEX,
    binary_labels,
    class_indices,
    main_output,
    require_logits,
)
from appliance.trainer.tensors.forward_pass import ignores_all_targets, run_network
from appliance.trainer.tensors.nested_tensors import (
    CPU,
    Nested,
    is_stacked,
    map_tensors,
    repeat_twice,
    select,
    tensors_in,
)
from appliance.trainer.training.backward_pass import compute_gradients
from appliance.trainer.training.device import on_cpu
from appliance.trainer.training.sample_isolation import OUT_OF_MEMORY, ModuleSnapshot
from appliance.trainer.training.shared_tensors import Network

SCAN_TIMEOUT_S = 30.0
"""Limit for searching a whole dataset, which may take hours to read."""
_EXTREME = 1e15
"""Larger values are typically placeholders for missing ones, such as 9.97e36 in NetCDF. Their squares overflow."""
_SCAN_VALUES = 2**20
"""The number of values that a search loads at a time."""

_Outcome = Literal["passes", "too large", "not finite", "raises"]
_UNEXPLAINED = (
    "{sample} has finite values, but even an untrained network gives no finite loss for it; check the sample, "
    "and the task's inputs, network and loss"
)
_REMEDY = "correct or remove the sample"
_OUTLIER = f"bad data: {{sample}} has a loss beyond {MAX_LOSS:g}; correct or remove the sample, or scale the targets"


class BadSampleError(OperatorError):
    """A sample is unusable. The message has its set and index, but none of its values."""


@dataclass(eq=False)
class SampleChecker:
    """Examines the samples of a task's training set or validation set.

    ``network`` is the one in use. Unless it ``is_untrained`` and on the CPU, a second one is built when it is needed.
    Create the checker before the device may fail, and give it batches that are on the CPU.
    """

    task: Task
    device: torch.device
    network: nn.Module
    _: KW_ONLY
    is_training: bool
    is_untrained: bool = False
    is_private: bool = False

    def __post_init__(self) -> None:
        self._dataset = self.task.training if self.is_training else self.task.held_out
        buffers = self.network.named_buffers()
        self._pooled = {name: each.to(CPU) for name, each in buffers if name.rpartition(".")[2] == POOLED_BUFFER}

    @functools.cached_property
    def _reference(self) -> nn.Module:
        if self.is_untrained and self.device == CPU:
            return self.network
        reference = Network(self.task, 0, is_private=self.is_private).module
        if any(parameter.device != CPU for parameter in reference.parameters()):  # they may be the ones in use
            reference = copy.deepcopy(reference).to(CPU)
        for name, buffer in reference.named_buffers():
            if name in self._pooled and self._pooled[name].isfinite().all():
                buffer.copy_(self._pooled[name])
        return reference

    @functools.cached_property
    def _snapshot(self) -> ModuleSnapshot:
        return ModuleSnapshot(self.task, self._reference)

    def is_bad(self, sample: Batch) -> bool:
        """Return whether a batch of one sample has a defect, regardless of the samples examined before."""
        with self._isolated():
            return bool(self.find_defect(sample))

    def may_break_device(self, sample: Batch) -> bool:
        """Return whether a batch of one sample raises an exception that would be a device-side assert on a GPU.

        That is an index out of range, or any exception that zeros in place of its values avoid. Others, as from a
        kernel that only a GPU has, say nothing about the sample.
        """
        error = self._find_exception(sample)
        return isinstance(error, IndexError) or bool(
            error and not self._find_exception(map_tensors(torch.zeros_like, sample))
        )

    def _find_exception(self, sample: Batch) -> Exception | None:
        with self._isolated(), torch.no_grad():
            reference = self._reference.train(self.is_training)
            try:
                self.task.loss(run_network(self.task, reference, sample[0]), sample[1])
            except OUT_OF_MEMORY:
                raise
            except Exception as error:  # a plug-in may raise anything
                return error
        return None

    @contextlib.contextmanager
    def _isolated(self) -> Iterator[None]:
        with on_cpu(self.task):
            snapshot = self._snapshot
            try:
                yield
            finally:
                snapshot.restore()

    def check_batch(self, batch: Batch, indices: Tensor) -> None:
        """Raise BadSampleError if a batch has a bad sample."""
        with on_cpu(self.task):
            self._check_batch(batch, indices)

    def _check_batch(self, batch: Batch, indices: Tensor) -> None:
        outcome, found = self._run(batch), None
        if outcome == "too large" and not _has_gaps(batch):
            self._check_outliers(batch, indices)
            return
        if outcome == "passes":
            return
        self._check_head(batch[0])
        for index, sample in zip(indices.tolist(), self.split(batch, indices), strict=True):
            defect = self.find_defect(sample)
            if defect and (found is None or defect != _UNEXPLAINED):
                found = index, defect
                if defect != _UNEXPLAINED:  # a loss that compares samples fails on each one alone
                    break
        if found is not None:
            self._reject(*found)
        if _has_gaps(batch) and self._run(map_tensors(_without_gaps, batch)) == "passes":
            # The network or the loss fails on any single sample.
            for index, sample in zip(indices.tolist(), self.split(batch, indices), strict=True):
                if _has_gaps(sample):
                    self._reject(index, f"bad data: {{sample}} has {_describe_gaps(sample)}; {_REMEDY}")

    def _check_head(self, features: Nested) -> None:
        """Raise OperatorError if the network has the wrong number of logits, so that no label is blamed for it."""
        task, shape = self.task, torch.Size()
        with contextlib.suppress(Exception), torch.no_grad():
            shape = require_logits(run_network(task, self._reference, features)).shape
        if task.classes and len(shape) == 2 and shape[1] != task.classes:
            raise OperatorError(
                f"the task {task.name} has {task.classes} classes, but its outputs have shape {tuple(shape)}; it must "
                "return one logit per class"
            )

    def _as_batch(self, sample: Batch) -> tuple[Batch, _Outcome]:
        """Run a sample, twice in one batch if it fails alone: ``squeeze()`` removes a batch dimension of 1."""
        outcome = self._run(sample)
        if outcome == "raises" and is_stacked(sample, 1):
            sample = repeat_twice(sample)
            outcome = self._run(sample)
        return sample, outcome

    def _check_outliers(self, batch: Batch, indices: Tensor) -> None:
        """Reject a validation sample that alone would raise the loss to that of a diverged model."""
        if not self.is_training:
            outcomes = [self._as_batch(sample)[1] for sample in self.split(batch, indices)]
            outliers = indices[torch.tensor([outcome != "passes" for outcome in outcomes])]
            if 0 < 2 * len(outliers) < len(indices):
                self._reject(int(outliers[0]), _OUTLIER)

    def _reject(self, index: int, defect: str) -> NoReturn:
        name = "training" if self.is_training else "validation"
        # Without the cause, whose text may quote a value.
        raise BadSampleError(defect.replace("{sample}", f"sample {index} of the {name} set")) from None

    def split(self, batch: Batch, indices: Tensor) -> Iterator[Batch]:
        """Yield each sample of a batch as a batch of its own."""
        if is_stacked(batch, len(indices)):
            return (select(batch, slice(index, index + 1)) for index in range(len(indices)))
        return (batch_to(sample, CPU) for sample in self._dataset.batches(split_indices(indices, 1)))

    def find_defect(self, sample: Batch) -> str:
        """Return what is wrong with a batch of one sample, with the placeholder {sample}; empty if nothing is."""
        sample, outcome = self._as_batch(sample)
        features, targets = sample
        if outcome == "passes":
            return ""
        clean_features, clean_targets = map_tensors(_without_gaps, sample)
        if _has_gaps(features) and self._run((clean_features, targets)) == "passes":
            return f"bad data: {{sample}} has {_describe_gaps(features)} in its features; {_REMEDY}"
        if _has_gaps(targets) and (outcome != "raises" or self._run((clean_features, clean_targets)) == "passes"):
            return f"bad data: {{sample}} has {_describe_gaps(targets)} in its target; {_REMEDY}{self._unlabelled_hint}"
        if outcome == "raises":
            return self._explain_exception(clean_features, targets)
        if _has_gaps(features):
            return f"bad data: {{sample}} has {_describe_gaps(features)} in its features; {_REMEDY}"
        return _UNEXPLAINED if outcome == "not finite" else ""

    @property
    def _unlabelled_hint(self) -> str:
        if self.task.multi_label:
            return "; a loss that masks missing labels needs classes = 0, without multi_label"
        return f"; mark an unlabelled sample with {IGNORE_INDEX}, or set classes = 0" if self.task.classes else ""

    def _explain_exception(self, features: Nested, targets: Nested) -> str:
        task, no_targets = self.task, map_tensors(torch.zeros_like, targets)
        if self._run((features, no_targets)) == "passes":
            expected = (
                "multi_label needs labels of 0 or 1, but "
                if task.multi_label
                else f"the task has {task.classes} classes (from 0), but "
                if task.classes
                else ""
            )
            return f"bad data: {expected}{{sample}} has a label that is out of range; {_REMEDY}{self._unlabelled_hint}"
        if self._run((features, map_tensors(_first_class, targets))) == "passes":
            return (
                f"bad data: the target of {{sample}} does not mark exactly one class (its values must sum to 1); "
                f"{_REMEDY}, or set multi_label = True and classes in the task"
            )
        clamped = map_tensors(lambda tensor: tensor if tensor.is_floating_point() else tensor.clamp(0, 1), features)
        if self._run((clamped, no_targets)) == "passes":
            return f"bad data: {{sample}} has a token or category that is out of range for the network; {_REMEDY}"
        return ""

    def _run(self, batch: Batch) -> _Outcome:
        task, (features, targets) = self.task, batch
        reference = self._reference.train(mode=False)
        # NaN may reach the gradients although the loss is finite.
        needs_gradients = self.is_training and _has_gaps(batch)
        try:
            with torch.set_grad_enabled(needs_gradients):
                with _watch_running_statistics(reference if needs_gradients else nn.Identity()) as overflows:
                    outputs = run_network(task, reference, features)
                if any(overflows):
                    return "not finite"
                if task.classes and not self.is_training:
                    logits = main_output(outputs)
                    _ = binary_labels(targets) if task.multi_label else class_indices(logits, targets)
                    if logits.isnan().any():
                        return "not finite"
                loss = task.loss(outputs, targets)
                if not loss.isfinite():
                    return "passes" if ignores_all_targets(task, outputs, targets) else "not finite"
                if needs_gradients and not _has_finite_gradients(loss, reference):
                    return "not finite"
        except Exception:  # a plug-in may raise anything
            return "raises"
        return "passes" if loss.abs().item() < MAX_LOSS else "too large"

    def scan(
        self,
        batch_size: int,
        heartbeat: Callable[[], object] | None = None,
        *,
        needs_one_shape: bool = False,
        clock: Clock = system_clock,
    ) -> int:
        """Search the dataset for a bad sample, and return the number of samples searched in ``SCAN_TIMEOUT_S``.

        The network runs only on batches with a kind of value that no earlier batch had.

        Raises BadSampleError, and UnevenSamplesError if it ``needs_one_shape``.
        """
        deadline, seen, start = clock() + SCAN_TIMEOUT_S, _ValueKinds(), 0
        step, first_shapes = 1, None
        while start < len(self._dataset) and clock() < deadline:
            indices = torch.arange(start, min(start + step, len(self._dataset)))
            try:
                features, targets = batch_to(next(iter(self._dataset.batches([indices]))), CPU)
            except UnevenSamplesError:
                if needs_one_shape:
                    raise
                step = batch_size = 1
                continue
            shapes = [tensor.shape[1:] for tensor in tensors_in((features, targets))]
            first_shapes = first_shapes or shapes
            if needs_one_shape and shapes != first_shapes:
                next(iter(self._dataset.batches([torch.tensor([0, start])])))  # raises, unless the dataset pads them
            if seen.add(features, targets):
                parts = split_indices(indices, batch_size)
                for part, batch in zip(parts, self._dataset.batches(parts), strict=True):
                    self.check_batch(batch_to(batch, CPU), part)
                    if heartbeat is not None:
                        heartbeat()
            if not start:
                step = min(max(1, _SCAN_VALUES // max(1, sum(map(Tensor.numel, tensors_in(features))))), 256)
            start += len(indices)
            if heartbeat is not None:
                heartbeat()
        return start


class _ValueKinds:
    """Remembers the range of each tensor of the batches so far, their integer labels, and where they had gaps."""

    def __init__(self) -> None:
        self._ranges: dict[Hashable, tuple[float, float]] = {}
        self._kinds: set[Hashable] = set()

    def add(self, features: Nested, targets: Nested) -> bool:
        """Record a batch, and return whether anything in it is new."""
        before = len(self._kinds), dict(self._ranges)
        for is_target, value in enumerate((features, targets)):
            for position, tensor in enumerate(tensors_in(value)):
                if tensor.numel() and not tensor.is_complex():
                    self._add_tensor((is_target, position), tensor, is_target=bool(is_target))
        return before != (len(self._kinds), self._ranges)

    def _add_tensor(self, key: Hashable, tensor: Tensor, *, is_target: bool) -> None:
        values = tensor.float()
        is_finite = values.isfinite()
        if not is_finite.all():
            for kind, mask in enumerate((values.isnan(), values.isinf())):
                columns = mask.any(0) if mask.ndim == 2 else mask.any().reshape(1)
                self._kinds.update((key, kind, column) for column in columns.nonzero()[:, 0].tolist())
            values = values[is_finite]
        if values.numel():
            low, high = (bound.item() for bound in torch.aminmax(values))
            old_low, old_high = self._ranges.get(key, (low, high))
            self._ranges[key] = min(low, old_low), max(high, old_high)
        if is_target and not tensor.is_floating_point():
            self._kinds.update((key, label) for label in torch.unique(values).tolist())


@contextlib.contextmanager
def _watch_running_statistics(network: nn.Module) -> Iterator[list[bool]]:
    """Record for each call of a layer such as BatchNorm whether training on its input would overflow its variance."""
    overflows: list[bool] = []

    def record(_: nn.Module, inputs: Nested) -> None:
        overflows.extend(not each.detach().float().square().isfinite().all() for each in tensors_in(inputs))

    with contextlib.ExitStack() as hooks:
        for layer in network.modules():
            if getattr(layer, "running_var", None) is not None and not isinstance(layer, torch.jit.ScriptModule):
                hooks.enter_context(layer.register_forward_pre_hook(record))
        yield overflows


def _first_class(targets: Tensor) -> Tensor:
    one_hot = torch.zeros_like(targets)
    return (
        one_hot.index_fill(1, torch.zeros(1, dtype=torch.int64, device=targets.device), 1)
        if targets.ndim > 1
        else one_hot
    )


def _is_gap(tensor: Tensor) -> Tensor:
    return ~((tensor.abs() if tensor.is_complex() else tensor.float().abs()) < _EXTREME)


def _may_have_gaps(tensor: Tensor) -> bool:
    return tensor.layout is torch.strided and (tensor.is_floating_point() or tensor.is_complex())


def _has_gaps(value: Nested) -> bool:
    """Return whether there is NaN, infinity or an extreme value."""
    return any(_is_gap(tensor).any() for tensor in tensors_in(value) if _may_have_gaps(tensor))


def _without_gaps(tensor: Tensor) -> Tensor:
    return tensor.masked_fill(_is_gap(tensor), 0) if _may_have_gaps(tensor) else tensor


def _describe_gaps(value: Nested) -> str:
    tensors = tensors_in(value)
    kinds = {
        "NaN": any(tensor.isnan().any() for tensor in tensors),
        "infinity": any(tensor.isinf().any() for tensor in tensors),
        f"a value beyond {_EXTREME:g}": any((_is_gap(tensor) & tensor.isfinite()).any() for tensor in tensors),
    }
    return " and ".join(kind for kind, is_present in kinds.items() if is_present)


def _has_finite_gradients(loss: Tensor, network: nn.Module) -> bool:
    parameters = [parameter for parameter in network.parameters() if parameter.requires_grad]
    gradients = compute_gradients(loss, parameters)
    return all(gradient.to_dense().isfinite().all() for gradient in gradients if gradient is not None)
