"""Evaluation of a network on this site's validation set."""

import dataclasses
import functools
import itertools
import logging
import math
import os
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from threading import Event
from typing import Any, NamedTuple

import msgspec
import numpy as np
import torch
from torch import Tensor, nn

from appliance.aggregation.counts import MAX_EVALUATED_SAMPLES, Counts
from appliance.common.errors import OperatorError
from appliance.protocol.model_metadata import MAX_CLASSES, MAX_LOSS, MAX_METRICS, MetricNames
from appliance.trainer.datasets.sample_datasets import Batch, Samples, UnevenSamplesError, batch_to, split_indices
from appliance.trainer.task import Task
from appliance.trainer.tensors.classification import (
    IGNORE_INDEX,
    binary_labels,
    class_indices,
    main_output,
    require_logits,
)
from appliance.trainer.tensors.forward_pass import compute_loss, ignores_all_targets, run_network
from appliance.trainer.tensors.nested_tensors import CPU, Nested, batch_length, map_tensors, tensors_in
from appliance.trainer.tensors.seeding import secret_seed, seed_each
from appliance.trainer.training.sample_checks import SampleChecker
from appliance.trainer.training.sample_isolation import OUT_OF_MEMORY, ModuleSnapshot, read_batches
from appliance.trainer.training.sample_screening import SampleScreening

MIN_VALIDATION_SAMPLES = 10
"""A site with fewer validation samples reports no statistics, because they could identify an individual sample."""

_MAX_BATCH_SIZE = 500
"""Samples per forward pass, which gives 4 MB of activations. Larger batches need more memory and are no faster."""
_BATCH_SIZE_FACTOR = 8
"""Evaluation batches may be this many times as large as micro-batches. They need less memory per sample, because no
activations are kept for a backward pass."""

_MAX_THREADS = 4
"""Limit on evaluation threads, each of which needs memory for the activations of its batch."""

_OMISSION_WARNING = "the evaluation omits bad samples of the validation set; p2pfl-node check names them"

HeartbeatCallback = Callable[[], object]
"""Called periodically during long operations to signal liveness."""

log = logging.getLogger(__name__)


class Scored(NamedTuple):
    """A batch's statistics, and whether its outputs and loss are numbers that the statistics can represent.

    ``has_loss`` is false if the loss is undefined although the samples have labels, like a ranking loss for one class.
    """

    counts: Counts
    is_finite: bool = True
    has_loss: bool = True


class _Failure(NamedTuple):
    """A batch whose result is not finite or an exception, either because of its data or because of the model."""

    batch: Batch
    indices: Tensor
    result: Counts | Exception


class Evaluator:
    """Computes evaluation statistics (``Counts``) on a task's validation set.

    Bad data never enters the statistics. A model that fails on valid data has diverged, and gets ``MAX_LOSS`` and no
    correct predictions, so that it is rolled back. Unlabelled samples are not counted.

    Attributes:
        empty: all-zero statistics with the task's classes and metrics, the starting value for summing batches.
        batch_size: the maximum number of samples per forward pass; 1 once samples of different shapes were found.
        screening: selects the samples that may run on the device; None for all.
    """

    screening: SampleScreening | None = None

    def __init__(
        self, task: Task, device: torch.device, threads: int, batch_size: int, *, omit_bad_samples: bool = False
    ) -> None:
        """
        Args:
            threads: the number of PyTorch's intra-op threads.
            batch_size: the training batch size.
            omit_bad_samples: instead of raising an error, which would reveal them despite differential privacy.

        Raises OperatorError if the task's number of classes or its metric names are invalid.
        """
        if task.classes != 0 and not 2 <= task.classes <= MAX_CLASSES:
            raise OperatorError(
                f"the task {task.name}: classes is {task.classes}; it must be 2 to {MAX_CLASSES}, or 0 for "
                "accuracy and loss only"
            )
        if task.multi_label and not task.classes:
            raise OperatorError(f"the task {task.name} has multi_label = True; set classes to the number of labels")
        try:
            names = msgspec.convert([*task.metrics], MetricNames)
        except msgspec.ValidationError:
            raise OperatorError(
                f"the task {task.name}: its metrics are {[*task.metrics]}; at most {MAX_METRICS} are allowed, with "
                "names of up to 40 letters, digits, spaces and %._/()-, starting with a letter or digit"
            ) from None
        self.empty = Counts.none(task.classes, names, multi_label=task.multi_label)
        self._omit_bad_samples = omit_bad_samples
        self._warnings = set[str]()
        self._task = task
        self._device = device
        self.batch_size = min(_BATCH_SIZE_FACTOR * -(-batch_size // task.parts), _MAX_BATCH_SIZE)
        if omit_bad_samples and type(task.held_out) is not Samples:
            self.batch_size = 1  # an unreadable sample must not take others with it
        # Evaluate serially if PyTorch is already multithreaded or runs on a GPU. Threads share the network, and only
        # the built-in ones are known to keep no state between calls.
        is_serial = threads > 1 or device.type != "cpu" or not type(task).__module__.startswith("appliance.trainer.")
        is_serial |= type(task.held_out) is not Samples  # each thread would hold the activations of large images
        self._threads = 1 if is_serial else min(len(os.sched_getaffinity(0)), _MAX_THREADS)

    def evaluate(
        self,
        network: nn.Module,
        stop: Event | None = None,
        heartbeat: HeartbeatCallback | None = None,
        indices: Tensor | None = None,
        snapshot: ModuleSnapshot | None = None,
    ) -> Counts:
        """Return the statistics of the validation set. The result does not depend on the number of threads.

        Args:
            network: must be on the device; it is left in evaluation mode.
            stop: when set, evaluation ends early with incomplete statistics.
            heartbeat: called between batches, each of which may take a minute with a large network.
            indices: the samples to evaluate; None for all.
            snapshot: if given, each sample runs alone, and what it writes to the network is undone.

        Raises BadSampleError, or OperatorError if the task's outputs, targets or metrics are invalid.
        """
        network.train(mode=False)
        if indices is None:
            indices = torch.arange(min(len(self._task.held_out), MAX_EVALUATED_SAMPLES))
        if self.screening is not None:
            if not self.screening.run(stop, heartbeat):
                return self.empty
            indices = self.screening.select(indices)
        if snapshot is not None:
            snapshot.save()
            return self._total(self._evaluate_batches(network, stop, heartbeat, indices, 1, snapshot=snapshot))
        try:
            return self._total(self._evaluate_batches(network, stop, heartbeat, indices, self.batch_size))
        except UnevenSamplesError:
            self.batch_size = 1
            return self._total(self._evaluate_batches(network, stop, heartbeat, indices, 1))

    def _total(self, batches: Iterable[Scored]) -> Counts:
        """Add up batches. Those without a loss get the mean loss of the others; if none has one, none counts."""
        total, with_loss = self.empty, 0
        for batch in batches:
            total += batch.counts
            with_loss += batch.counts.cases if batch.has_loss else 0
        if with_loss == total.cases:
            return total
        return dataclasses.replace(total, loss=total.loss * total.cases // with_loss) if with_loss else self.empty

    def find_labelled(self, network: nn.Module, heartbeat: HeartbeatCallback | None = None) -> Tensor:
        """Return the indices of the samples that ``evaluate`` counts. Slow, because it evaluates each alone."""
        indices = torch.arange(min(len(self._task.held_out), MAX_EVALUATED_SAMPLES))
        results = self._evaluate_batches(network.train(mode=False), None, heartbeat, indices, 1)
        return indices[torch.tensor([result.counts.cases > 0 for result in results])]

    def _evaluate_batches(
        self,
        network: nn.Module,
        stop: Event | None,
        heartbeat: HeartbeatCallback | None,
        indices: Tensor,
        size: int,
        *,
        snapshot: ModuleSnapshot | None = None,
    ) -> Iterator[Scored]:
        checker = SampleChecker(self._task, self._device, network, is_training=False, is_private=self._omit_bad_samples)
        places = _mixed_batches(indices, size)
        seed = secret_seed() if self._omit_bad_samples else 0
        dataset = self._task.held_out
        loaded = read_batches(dataset, places, seed) if self._omit_bad_samples else dataset.batches(places, seed)
        batches = zip(seed_each(loaded, seed, self._device), places, strict=True)
        evaluate_batch = functools.partial(self._evaluate_batch, network, stop)
        for index, result in enumerate(_map_batches(evaluate_batch, batches, 1 if snapshot else self._threads)):
            if snapshot is not None:
                snapshot.restore()
            if index and heartbeat is not None:
                heartbeat()
            yield Scored(self._resolve(result, network, checker)) if isinstance(result, _Failure) else result

    def _evaluate_batch(
        self, network: nn.Module, stop: Event | None, batch: Batch | None, indices: Tensor
    ) -> Scored | _Failure:
        if stop is not None and stop.is_set():
            return Scored(self.empty)
        if batch is None:
            self._warn_once(_OMISSION_WARNING)
            return Scored(self.empty)
        batch = batch_to(batch, CPU)  # after a failure, nothing can be read back from the device
        features, targets = batch_to(batch, self._device)
        try:
            # Not inference_mode: a network may cache a tensor from this pass and use it in training later.
            with torch.no_grad():  # thread-local
                scored = self._score_outputs(run_network(self._task, network, features), targets, len(indices))
        except Exception as error:  # a plug-in may raise anything
            if isinstance(error, OperatorError) and not self._omit_bad_samples:
                raise
            return _Failure(batch, indices, error)
        return scored if scored.is_finite else _Failure(batch, indices, scored.counts)

    def _score_outputs(self, outputs: Nested, targets: Nested, count: int) -> Scored:
        try:
            return self._score(outputs, targets, count)
        except (OperatorError, IndexError, RuntimeError, ValueError):
            if count > 1 or not isinstance(outputs, Tensor) or outputs.shape[:1] == (1,):
                raise
        return self._score(outputs[None], targets, count)  # ``squeeze()`` has removed the batch dimension

    def _resolve(self, failure: _Failure, network: nn.Module, checker: SampleChecker) -> Counts:
        """Return the statistics of a failed batch if the model is the cause, and raise an error otherwise."""
        batch, indices, result = failure
        if not self._omit_bad_samples:
            checker.check_batch(batch, indices)
        elif len(indices) > 1:
            samples = zip(checker.split(batch, indices), split_indices(indices, 1), strict=True)
            results = (self._evaluate_batch(network, None, *sample) for sample in samples)
            return self._total(
                Scored(self._resolve(each, network, checker)) if isinstance(each, _Failure) else each
                for each in results
            )
        elif isinstance(result, OUT_OF_MEMORY):
            raise result
        elif isinstance(result, Exception) or checker.is_bad(batch):
            self._warn_once(_OMISSION_WARNING)
            return self.empty
        if isinstance(result, Exception):
            raise result
        return result

    def score_batch(self, outputs: Nested, targets: Nested) -> Counts:
        """Return the statistics of one batch of outputs, without looking for bad samples. Raises OperatorError."""
        return self._total([self._score(outputs, targets, batch_length(targets))])

    def _score(self, outputs: Nested, targets: Nested, count: int) -> Scored:
        task, labels = self._task, None
        if task.classes:
            labels = self._labels(require_logits(outputs), targets, count)
            if not task.multi_label and not (is_labelled := labels != IGNORE_INDEX).all():
                outputs, targets, labels = _select_samples((outputs, targets, labels), is_labelled)
                count = len(labels)
        elif isinstance(targets, Tensor) and targets.shape[:1] == (count,):
            is_missing = _is_missing(targets).reshape(count, -1).all(1)
            if is_missing.any() and ignores_all_targets(task, *_select_samples((outputs, targets), is_missing)):
                outputs, targets = _select_samples((outputs, targets), ~is_missing)
                count = len(targets)
        loss = self._loss(outputs, targets) if count else None
        if loss is None and (labels is None or not count):
            return Scored(self.empty)
        has_loss, loss = loss is not None, loss or 0.0
        if labels is not None and main_output(outputs).isnan().any():
            loss = math.nan
        is_finite = abs(loss) < MAX_LOSS
        correct = 0 if math.isnan(loss) else task.right(outputs, targets)
        if not 0 <= correct <= count:
            raise OperatorError(
                f"the task reports {correct} correct predictions for {count} samples: {type(task).__name__}.right "
                "must return the number of correct predictions in a batch"
            )
        means, defined = {}, {}
        for name, metric in task.metrics.items():
            means[name], defined[name] = self._metric_mean(name, metric(outputs, targets), count, is_finite=is_finite)
        if labels is None:
            counts = Counts.of(count, correct, loss)
        else:
            build = Counts.of_labels if task.multi_label else Counts.of_classes
            counts = build(main_output(outputs).float().cpu().numpy(), labels.cpu().numpy(), correct, loss)
        return Scored(counts.with_own(means, defined), is_finite, has_loss)

    def _loss(self, outputs: Nested, targets: Nested) -> float | None:
        """Return a batch's loss, or None if it ignores all targets."""
        loss = compute_loss(self._task, outputs, targets).item()
        if not math.isnan(loss) or not ignores_all_targets(self._task, outputs, targets):
            return loss
        if not all(_is_missing(each).all() for each in tensors_in(targets)):
            self._warn_once(
                "the task's loss is undefined (NaN) for the targets of some validation batches; their samples count "
                "in the other metrics only if the task sets classes and another batch has a loss"
            )
        return None

    def _labels(self, logits: Tensor, targets: Nested, count: int) -> Tensor:
        task, shape = self._task, tuple(getattr(targets, "shape", ()))
        allowed = [(count, task.classes), *([] if task.multi_label else [(count,), (count, 1)])]
        if logits.shape != (count, task.classes) or shape not in allowed:
            remedy = "; for segmentation, sequences or a single logit, set classes = 0"
            is_other_kind = logits.ndim != 2 or logits.shape[1] == 1
            raise OperatorError(
                f"the task {task.name} has {task.classes} classes, but its outputs have shape {tuple(logits.shape)} "
                f"for targets of shape {shape}; it must return one logit per class{remedy if is_other_kind else ''}"
            )
        return binary_labels(targets) if task.multi_label else class_indices(logits, targets)

    def _metric_mean(self, name: str, values: Tensor, num_samples: int, *, is_finite: bool) -> tuple[float, int]:
        """Return the mean and the count of the defined values. Infinity counts only if the model has diverged."""
        if values.numel() != num_samples:
            raise OperatorError(
                f"the task {self._task.name}: "
                f"its metric {name} must return a number for each of {num_samples} samples, but "
                f"returns shape {tuple(values.shape)}"
            )
        values = values.float().reshape(-1)
        valid = values[~values.isnan()]
        if is_finite and valid.isinf().any():
            self._warn_once(f"the metric {name} is infinite for some validation samples; its mean omits them")
            valid = valid[valid.isfinite()]
        return valid.mean().item() if len(valid) else 0.0, len(valid)

    def _warn_once(self, message: str) -> None:
        if message not in self._warnings:
            self._warnings.add(message)
            log.warning("%s", message)


def _is_missing(targets: Tensor) -> Tensor:
    return targets.isnan() | (targets.float() == IGNORE_INDEX)


def _select_samples(value: Nested, mask: Tensor) -> Any:
    """Index the tensors whose first dimension is the sample, unlike that of an RNN's hidden state."""
    return map_tensors(lambda tensor: tensor[mask] if tensor.shape[:1] == mask.shape else tensor, value)


def _mixed_batches(indices: Tensor, size: int) -> list[Tensor]:
    """Split indices into pseudo-random batches of nearly equal size, which are the same each time.

    In a file that is sorted by class, consecutive rows would bias a loss with class weights.
    """
    if size == 1 or len(indices) <= size:
        return split_indices(indices, size)
    shuffled = indices[torch.from_numpy(np.random.default_rng(0).permutation(len(indices)))]
    return [batch.sort().values for batch in shuffled.tensor_split(-(-len(indices) // size))]


def _map_batches(
    evaluate_batch: Callable[[Batch | None, Tensor], Scored | _Failure],
    batches: Iterable[tuple[Batch | None, Tensor]],
    threads: int,
) -> Iterator[Scored | _Failure]:
    """Yield the result of each batch in order, prefetching about one batch per thread."""
    if threads == 1:  # inline: PyTorch starts a new thread pool for every calling thread
        yield from itertools.starmap(evaluate_batch, batches)
        return
    pending = deque[Future[Scored | _Failure]]()
    with ThreadPoolExecutor(threads, "evaluate") as pool:
        for batch in batches:
            pending.append(pool.submit(evaluate_batch, *batch))
            if len(pending) > threads:
                yield pending.popleft().result()
        for future in pending:
            yield future.result()
