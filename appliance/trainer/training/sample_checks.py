"""Tells bad data from a diverged model, and finds the bad sample.

A sample is bad if even a newly initialized network fails on it. NaN that the network or the loss handles, such as a
missing value in a table, is therefore valid. Rounds come here only after a failure. Samples are examined on the CPU:
after an index out of range, a CUDA device is unusable for the rest of the process.

A *gap* is a value that is NaN, infinite, or so large that it probably stands for a missing value.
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
from appliance.aggregation.counts import IGNORE_INDEX
from appliance.common.clock import Clock, system_clock
from appliance.common.errors import OperatorError
from appliance.dp_sgd.slots import OUT_OF_MEMORY
from appliance.protocol.model_metadata import MAX_LOSS
from appliance.tensors.backward_pass import compute_gradients
from appliance.tensors.classification import (
    binary_labels,
    class_indices,
    main_output,
    require_logits,
)
from appliance.tensors.forward_pass import ignores_all_targets, run_network
from appliance.tensors.module_snapshot import ModuleSnapshot
from appliance.tensors.nested_tensors import (
    CPU,
    Nested,
    is_stacked,
    map_tensors,
    repeat_twice,
    select,
    tensors_in,
)
from appliance.trainer.datasets.sample_datasets import Batch, UnevenSamplesError, batch_to, split_indices
from appliance.trainer.task import Task
from appliance.trainer.training.device import on_cpu
from appliance.trainer.training.sample_isolation import snapshot_network
from appliance.trainer.training.shared_tensors import Network

SCAN_TIMEOUT_S = 30.0
"""Limit for searching a whole dataset, which may take hours to read."""
_EXTREME = 1e15
"""Larger values are typically placeholders for missing ones, such as 9.97e36 in NetCDF. Their squares overflow."""
_SCAN_VALUES = 2**20
"""The number of values that a search loads at a time."""
_MAX_SCAN_SAMPLES = 256
"""The most samples that a search loads at a time."""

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

    ``network`` is the network in use. Samples run on an untrained network on the CPU: ``network`` itself if it
    ``is_untrained`` and on the CPU, and otherwise a second network that is built when it is needed.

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
        self._pooled: dict[str, Tensor] = {}
        for name, buffer in self.network.named_buffers():
            _, _, attribute = name.rpartition(".")
            if attribute == POOLED_BUFFER:
                self._pooled[name] = buffer.to(CPU)

    @functools.cached_property
    def _untrained_network(self) -> nn.Module:
        """An untrained network on the CPU, with the column statistics of the network in use."""
        if self.is_untrained and self.device == CPU:
            return self.network

        reference = Network(self.task, seed=0, is_private=self.is_private).module
        if any(parameter.device != CPU for parameter in reference.parameters()):
            # A copy, because these parameters may also belong to the network in use.
            reference = copy.deepcopy(reference).to(CPU)

        for name, buffer in reference.named_buffers():
            if name in self._pooled and self._pooled[name].isfinite().all():
                buffer.copy_(self._pooled[name])
        return reference

    @functools.cached_property
    def _snapshot(self) -> ModuleSnapshot:
        return snapshot_network(self.task, self._untrained_network)

    def is_bad(self, sample: Batch) -> bool:
        """Return whether a batch of one sample has a defect, regardless of the samples examined before."""
        with self._isolated():
            return bool(self.find_defect(sample))

    def may_break_device(self, sample: Batch) -> bool:
        """Return whether a batch of one sample raises an exception that would be a device-side assert on a GPU.

        Such an exception is an IndexError, or any exception that a sample of zeros does not raise. Other exceptions,
        as from a kernel that only a GPU has, say nothing about the sample.
        """
        error = self._find_exception(sample)
        if not error:
            return False
        if isinstance(error, IndexError):
            return True

        zeros = map_tensors(torch.zeros_like, sample)
        return not self._find_exception(zeros)

    def _find_exception(self, sample: Batch) -> Exception | None:
        """Return what the untrained network or the loss raises for a sample; None if both succeed."""
        features, targets = sample
        with self._isolated(), torch.no_grad():
            reference = self._untrained_network.train(self.is_training)
            try:
                outputs = run_network(self.task, reference, features)
                self.task.loss(outputs, targets)
            except OUT_OF_MEMORY:
                raise
            except Exception as error:  # a plug-in may raise anything
                return error
        return None

    @contextlib.contextmanager
    def _isolated(self) -> Iterator[None]:
        """Run the task on the CPU, and afterwards undo what a sample has written to the untrained network."""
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
        outcome = self._run(batch)
        if outcome == "passes":
            return
        if outcome == "too large" and not _has_gaps(batch):
            self._check_outliers(batch, indices)
            return

        features, _ = batch
        self._check_head(features)
        self._check_single_samples(batch, indices)
        self._check_gaps(batch, indices)

    def _check_single_samples(self, batch: Batch, indices: Tensor) -> None:
        """Reject the first sample with a known defect, or else the first sample that fails without an explanation."""
        unexplained = []
        for index, sample in zip(indices.tolist(), self.split(batch, indices), strict=True):
            defect = self.find_defect(sample)
            if defect == _UNEXPLAINED:  # a loss that compares samples fails on each one alone
                unexplained.append(index)
            elif defect:
                self._reject(index, defect)

        if unexplained:
            self._reject(unexplained[0], _UNEXPLAINED)

    def _check_gaps(self, batch: Batch, indices: Tensor) -> None:
        """Reject the first sample with gaps if the batch passes without them.

        This finds the bad sample even if the network or the loss fails on any single sample.
        """
        if not _has_gaps(batch):
            return
        clean_batch = map_tensors(_without_gaps, batch)
        if self._run(clean_batch) != "passes":
            return

        for index, sample in zip(indices.tolist(), self.split(batch, indices), strict=True):
            if _has_gaps(sample):
                self._reject(index, f"bad data: {{sample}} has {_describe_gaps(sample)}; {_REMEDY}")

    def _check_head(self, features: Nested) -> None:
        """Raise OperatorError if the network has the wrong number of logits, so that no label is blamed for it."""
        task = self.task
        shape = torch.Size()
        with contextlib.suppress(Exception), torch.no_grad():
            outputs = run_network(task, self._untrained_network, features)
            shape = require_logits(outputs).shape

        if task.classes and len(shape) == 2 and shape[1] != task.classes:
            raise OperatorError(
                f"the task {task.name} has {task.classes} classes, but its outputs have shape {tuple(shape)}; it must "
                "return one logit per class"
            )

    def _run_sample(self, sample: Batch) -> tuple[Batch, _Outcome]:
        """Run a sample, and return the batch that ran last and its outcome.

        A sample that raises alone runs again, twice in one batch: ``squeeze()`` removes a batch dimension of 1.
        """
        outcome = self._run(sample)
        if outcome == "raises" and is_stacked(sample, count=1):
            sample = repeat_twice(sample)
            outcome = self._run(sample)
        return sample, outcome

    def _check_outliers(self, batch: Batch, indices: Tensor) -> None:
        """Reject a validation sample that alone would raise the loss to that of a diverged model."""
        if self.is_training:
            return

        outliers = []
        for index, sample in zip(indices.tolist(), self.split(batch, indices), strict=True):
            _, outcome = self._run_sample(sample)
            if outcome != "passes":
                outliers.append(index)

        are_minority = 2 * len(outliers) < len(indices)
        if outliers and are_minority:
            self._reject(outliers[0], _OUTLIER)

    def _reject(self, index: int, defect: str) -> NoReturn:
        name = "training" if self.is_training else "validation"
        # Without the cause, whose text may quote a value.
        raise BadSampleError(defect.replace("{sample}", f"sample {index} of the {name} set")) from None

    def split(self, batch: Batch, indices: Tensor) -> Iterator[Batch]:
        """Yield each sample of a batch as a batch of its own."""
        if is_stacked(batch, len(indices)):
            return (select(batch, slice(index, index + 1)) for index in range(len(indices)))
        samples = self._dataset.batches(split_indices(indices, size=1))
        return (batch_to(sample, CPU) for sample in samples)

    def find_defect(self, sample: Batch) -> str:
        """Return what is wrong with a batch of one sample, with the placeholder {sample}; empty if nothing is."""
        sample, outcome = self._run_sample(sample)
        features, targets = sample
        if outcome == "passes":
            return ""

        clean_features, clean_targets = map_tensors(_without_gaps, sample)
        if _has_gaps(features) and self._run((clean_features, targets)) == "passes":
            return f"bad data: {{sample}} has {_describe_gaps(features)} in its features; {_REMEDY}"
        if _has_gaps(targets):
            are_gaps_the_cause = outcome != "raises" or self._run((clean_features, clean_targets)) == "passes"
            if are_gaps_the_cause:
                gaps = _describe_gaps(targets)
                return f"bad data: {{sample}} has {gaps} in its target; {_REMEDY}{self._unlabelled_hint}"

        if outcome == "raises":
            return self._explain_exception(clean_features, targets)
        if _has_gaps(features):
            return f"bad data: {{sample}} has {_describe_gaps(features)} in its features; {_REMEDY}"
        return _UNEXPLAINED if outcome == "not finite" else ""

    @property
    def _unlabelled_hint(self) -> str:
        if self.task.multi_label:
            return f"; a missing label is NaN or {IGNORE_INDEX}, and a custom loss must leave it out"
        if self.task.classes:
            return f"; mark an unlabeled sample with {IGNORE_INDEX}, or set classes = 0"
        return ""

    def _explain_exception(self, features: Nested, targets: Nested) -> str:
        """Return why a sample raises, found by replacing its values with valid ones; "" if no replacement helps."""
        task = self.task
        zero_targets = map_tensors(torch.zeros_like, targets)
        if self._run((features, zero_targets)) == "passes":
            if task.multi_label:
                expected = "multi_label needs labels of 0 or 1, but "
            elif task.classes:
                expected = f"the task has {task.classes} classes (from 0), but "
            else:
                expected = ""
            return f"bad data: {expected}{{sample}} has a label that is out of range; {_REMEDY}{self._unlabelled_hint}"

        one_hot_targets = map_tensors(_first_class, targets)
        if self._run((features, one_hot_targets)) == "passes":
            return (
                f"bad data: the target of {{sample}} does not mark exactly one class (its values must sum to 1); "
                f"{_REMEDY}, or set multi_label = True and classes in the task"
            )

        clamped_features = map_tensors(_clamp_integers, features)
        if self._run((clamped_features, zero_targets)) == "passes":
            return f"bad data: {{sample}} has a token or category that is out of range for the network; {_REMEDY}"
        return ""

    def _run(self, batch: Batch) -> _Outcome:
        """Run a batch through the untrained network and the loss, and return how that ends."""
        task = self.task
        features, targets = batch
        reference = self._untrained_network.train(mode=False)
        # NaN may reach the gradients although the loss is finite.
        needs_gradients = self.is_training and _has_gaps(batch)

        try:
            with torch.set_grad_enabled(needs_gradients):
                # ``Identity`` has no layers to watch.
                watched = reference if needs_gradients else nn.Identity()
                with _watch_running_statistics(watched) as overflows:
                    outputs = run_network(task, reference, features)
                if any(overflows):
                    return "not finite"

                if task.classes and not self.is_training:
                    logits = main_output(outputs)
                    self._validate_labels(logits, targets)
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

    def _validate_labels(self, logits: Tensor, targets: Tensor) -> None:
        """Raise LabelError or OperatorError for targets that the evaluation can't convert to labels."""
        if self.task.multi_label:
            binary_labels(targets)
        else:
            class_indices(logits, targets)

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
        deadline = clock() + SCAN_TIMEOUT_S
        seen = _ValueKinds()
        start = 0
        step = 1
        first_shapes = None

        while start < len(self._dataset) and clock() < deadline:
            end = min(start + step, len(self._dataset))
            indices = torch.arange(start, end)
            try:
                features, targets = batch_to(self._load(indices), CPU)
            except UnevenSamplesError:
                if needs_one_shape:
                    raise
                step = 1
                batch_size = 1
                continue

            shapes = [tensor.shape[1:] for tensor in tensors_in((features, targets))]
            if not first_shapes:
                first_shapes = shapes
            if needs_one_shape and shapes != first_shapes:
                self._load(torch.tensor([0, start]))  # raises, unless the dataset pads the two samples

            has_new_values = seen.add(features, targets)
            if has_new_values:
                self._check_in_batches(indices, batch_size, heartbeat)

            if start == 0:
                step = _scan_step(features)
            start = end
            if heartbeat is not None:
                heartbeat()
        return start

    def _load(self, indices: Tensor) -> Batch:
        batches = self._dataset.batches([indices])
        return next(iter(batches))

    def _check_in_batches(self, indices: Tensor, batch_size: int, heartbeat: Callable[[], object] | None) -> None:
        parts = split_indices(indices, batch_size)
        for part, batch in zip(parts, self._dataset.batches(parts), strict=True):
            self.check_batch(batch_to(batch, CPU), part)
            if heartbeat is not None:
                heartbeat()


def _scan_step(features: Nested) -> int:
    """Return how many samples a search loads at a time, given the features of one sample."""
    values_per_sample = sum(tensor.numel() for tensor in tensors_in(features))
    fitting_samples = _SCAN_VALUES // max(1, values_per_sample)
    return min(max(1, fitting_samples), _MAX_SCAN_SAMPLES)


class _ValueKinds:
    """Remembers the range of each tensor of the batches so far, their integer labels, and where they had gaps."""

    def __init__(self) -> None:
        self._ranges: dict[Hashable, tuple[float, float]] = {}
        self._kinds: set[Hashable] = set()

    def add(self, features: Nested, targets: Nested) -> bool:
        """Record a batch, and return whether anything in it is new."""
        kinds_before = len(self._kinds)
        ranges_before = dict(self._ranges)

        for position, tensor in enumerate(tensors_in(features)):
            self._add_tensor(("features", position), tensor, is_target=False)
        for position, tensor in enumerate(tensors_in(targets)):
            self._add_tensor(("targets", position), tensor, is_target=True)
        return len(self._kinds) != kinds_before or self._ranges != ranges_before

    def _add_tensor(self, key: Hashable, tensor: Tensor, *, is_target: bool) -> None:
        if not tensor.numel() or tensor.is_complex():
            return

        values = tensor.float()
        is_finite = values.isfinite()
        if not is_finite.all():
            self._add_gaps(key, "NaN", values.isnan())
            self._add_gaps(key, "infinity", values.isinf())
            values = values[is_finite]

        if values.numel():
            extremes = torch.aminmax(values)
            low = extremes.min.item()
            high = extremes.max.item()
            old_low, old_high = self._ranges.get(key, (low, high))
            self._ranges[key] = min(low, old_low), max(high, old_high)

        if is_target and not tensor.is_floating_point():
            self._kinds.update((key, label) for label in torch.unique(values).tolist())

    def _add_gaps(self, key: Hashable, kind: str, is_gap: Tensor) -> None:
        """Record the columns that have a gap of this kind. A tensor that is no matrix counts as one column."""
        if is_gap.ndim != 2:
            is_gap = is_gap.reshape(-1, 1)
        columns = is_gap.any(dim=0).nonzero().flatten()
        self._kinds.update((key, kind, column) for column in columns.tolist())


@contextlib.contextmanager
def _watch_running_statistics(network: nn.Module) -> Iterator[list[bool]]:
    """Record for each call of a layer such as BatchNorm whether training on its input would overflow its variance."""
    overflows: list[bool] = []

    def record(_: nn.Module, inputs: Nested) -> None:
        for tensor in tensors_in(inputs):
            squares = tensor.detach().float().square()
            overflows.append(not squares.isfinite().all())

    with contextlib.ExitStack() as hooks:
        for layer in network.modules():
            tracks_variance = getattr(layer, "running_var", None) is not None
            if tracks_variance and not isinstance(layer, torch.jit.ScriptModule):
                hooks.enter_context(layer.register_forward_pre_hook(record))
        yield overflows


def _first_class(targets: Tensor) -> Tensor:
    """Return targets of the same shape that all mark class 0: one-hot, or as class indices for one dimension."""
    zeros = torch.zeros_like(targets)
    if targets.ndim <= 1:
        return zeros
    first_column = torch.zeros(1, dtype=torch.int64, device=targets.device)
    return zeros.index_fill(dim=1, index=first_column, value=1)


def _clamp_integers(tensor: Tensor) -> Tensor:
    """Limit tokens and categories to 0 and 1. Floats stay as they are."""
    return tensor if tensor.is_floating_point() else tensor.clamp(0, 1)


def _is_gap(tensor: Tensor) -> Tensor:
    """Return a mask of the values that are NaN, infinite or extreme."""
    values = tensor if tensor.is_complex() else tensor.float()
    is_ordinary = values.abs() < _EXTREME  # false for NaN
    return ~is_ordinary


def _may_have_gaps(tensor: Tensor) -> bool:
    if tensor.layout is not torch.strided:
        return False
    return tensor.is_floating_point() or tensor.is_complex()


def _has_gaps(value: Nested) -> bool:
    """Return whether there is NaN, infinity or an extreme value."""
    return any(_is_gap(tensor).any() for tensor in tensors_in(value) if _may_have_gaps(tensor))


def _without_gaps(tensor: Tensor) -> Tensor:
    if not _may_have_gaps(tensor):
        return tensor
    return tensor.masked_fill(_is_gap(tensor), 0)


def _describe_gaps(value: Nested) -> str:
    tensors = tensors_in(value)
    kinds = []
    if any(tensor.isnan().any() for tensor in tensors):
        kinds.append("NaN")
    if any(tensor.isinf().any() for tensor in tensors):
        kinds.append("infinity")
    extreme_masks = (_is_gap(tensor) & tensor.isfinite() for tensor in tensors)
    if any(mask.any() for mask in extreme_masks):
        kinds.append(f"a value beyond {_EXTREME:g}")
    return " and ".join(kinds)


def _has_finite_gradients(loss: Tensor, network: nn.Module) -> bool:
    parameters = [parameter for parameter in network.parameters() if parameter.requires_grad]
    gradients = compute_gradients(loss, parameters)
    dense_gradients = (gradient.to_dense() for gradient in gradients if gradient is not None)
    return all(gradient.isfinite().all() for gradient in dense_gradients)
