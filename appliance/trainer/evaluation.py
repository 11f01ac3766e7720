"""Evaluation of a network on this site's validation set."""

import functools
import os
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from threading import Event

import msgspec
import torch
from torch import Tensor, nn

from appliance.aggregation.counts import MAX_EVALUATED_SAMPLES, Counts
from appliance.common.errors import OperatorError
from appliance.common.model_metadata import MAX_CLASSES, MAX_METRICS, MetricNames
from appliance.trainer.sample_datasets import Batch, split_indices
from appliance.trainer.task import Task

MIN_VALIDATION_SAMPLES = 10
"""A site with fewer validation samples reports no statistics, because they could identify an individual sample."""

_MAX_BATCH_SIZE = 500
"""Samples per forward pass, which gives 4 MB of activations. Larger batches need more memory and are no faster."""
_BATCH_SIZE_FACTOR = 8
"""Evaluation batches may be this many times as large as training batches. They need less memory per sample, because no
activations are kept for a backward pass."""

_MAX_THREADS = 4
"""Limit on evaluation threads, each of which needs memory for the activations of its batch."""

HeartbeatCallback = Callable[[], object]
"""Called periodically during long operations to signal liveness."""


class Evaluator:
    """Computes evaluation statistics (``Counts``) on a task's validation set. Thread-safe.

    Attributes:
        empty: all-zero statistics with the task's classes and metrics, the starting value for summing batches.
        batch_size: the maximum number of samples per forward pass.
    """

    def __init__(self, task: Task, device: torch.device, threads: int, batch_size: int) -> None:
        """
        Args:
            threads: the number of PyTorch's intra-op threads.
            batch_size: the training batch size.

        Raises OperatorError if the task's number of classes or its metric names are invalid.
        """
        if task.classes != 0 and not 2 <= task.classes <= MAX_CLASSES:
            raise OperatorError(
                f"the task {task.name}: classes is {task.classes}; it must be 2 to {MAX_CLASSES}, or 0 for "
                "accuracy and loss only"
            )
        try:
            names = msgspec.convert([*task.metrics], MetricNames)
        except msgspec.ValidationError:
            raise OperatorError(
                f"the task {task.name}: its metrics are {[*task.metrics]}; at most {MAX_METRICS} are allowed, with "
                "names of up to 40 letters, digits, spaces and %._/()-, starting with a letter or digit"
            ) from None
        self.empty = Counts.none(task.classes, names)
        self._task = task
        self._device = device
        self.batch_size = min(_BATCH_SIZE_FACTOR * batch_size, _MAX_BATCH_SIZE)
        # Evaluate serially if PyTorch is already multithreaded or runs on a GPU.
        is_serial = threads > 1 or device.type != "cpu"
        self._threads = 1 if is_serial else min(len(os.sched_getaffinity(0)), _MAX_THREADS)

    def evaluate(
        self,
        network: nn.Module,
        stop: Event | None = None,
        heartbeat: HeartbeatCallback | None = None,
        indices: Tensor | None = None,
    ) -> Counts:
        """Return the statistics of the validation set. The result does not depend on the number of threads.

        Args:
            network: must be on the device; it is left in evaluation mode.
            stop: when set, evaluation ends early with incomplete statistics.
            heartbeat: called between batches, each of which may take a minute with a large network.
            indices: the samples to evaluate; None for all.

        Raises OperatorError if the task's outputs, targets or metrics are invalid.
        """
        network.train(mode=False)
        if indices is None:
            indices = torch.arange(min(len(self._task.held_out), MAX_EVALUATED_SAMPLES))
        evaluate_batch = functools.partial(self._evaluate_batch, network, stop)
        total = self.empty
        for index, counts in enumerate(
            _map_batches(
                evaluate_batch, self._task.held_out.batches(split_indices(indices, self.batch_size)), self._threads
            )
        ):
            if index and heartbeat is not None:
                heartbeat()
            total += counts
        return total

    def _evaluate_batch(self, network: nn.Module, stop: Event | None, batch: Batch) -> Counts:
        if stop is not None and stop.is_set():
            return self.empty
        # Not inference_mode: a network may cache a tensor from this pass and use it in training later.
        with torch.no_grad():  # thread-local
            features, targets = (tensor.to(self._device) for tensor in batch)
            return self.score_batch(network(self._task.inputs(features)), targets)

    def score_batch(self, outputs: Tensor, targets: Tensor) -> Counts:
        """Return the statistics of one batch of outputs. Raises the same errors as ``evaluate``."""
        task = self._task
        correct, loss = task.right(outputs, targets), task.loss(outputs, targets).item()
        custom_metrics = {
            name: self._metric_mean(name, metric(outputs, targets), len(targets))
            for name, metric in task.metrics.items()
        }
        means, defined = (
            {name: mean for name, (mean, _) in custom_metrics.items()},
            {name: num_samples for name, (_, num_samples) in custom_metrics.items()},
        )
        if not 0 <= correct <= len(targets):
            raise OperatorError(
                f"the task reports {correct} correct predictions for {len(targets)} samples: "
                f"{type(task).__name__}.right "
                "must return the number of correct predictions in a batch"
            )
        if not task.classes:
            return Counts.of(len(targets), correct, loss).with_own(means, defined)
        if outputs.shape != (len(targets), task.classes) or targets.shape != (len(targets),):
            raise OperatorError(
                f"the task {task.name} has {task.classes} classes, but its outputs have shape {tuple(outputs.shape)} "
                f"for targets of shape {tuple(targets.shape)}; it must return one logit per class"
            )
        labels = targets.cpu().numpy()
        if labels.min() < 0 or labels.max() >= task.classes:
            raise OperatorError(
                f"the task {task.name} has {task.classes} classes (from 0), but a target is out of range"
            )
        return Counts.of_classes(outputs.float().cpu().numpy(), labels, correct, loss).with_own(means, defined)

    def _metric_mean(self, name: str, values: Tensor, num_samples: int) -> tuple[float, int]:
        """Return the mean and the count of the values that are not NaN."""
        if values.numel() != num_samples:
            raise OperatorError(
                f"the task {self._task.name}: "
                f"its metric {name} must return a number for each of {num_samples} samples, but "
                f"returns shape {tuple(values.shape)}"
            )
        values = values.float().reshape(-1)
        valid = values[~values.isnan()]
        return valid.mean().item() if len(valid) else 0.0, len(valid)


def _map_batches(evaluate_batch: Callable[[Batch], Counts], batches: Iterable[Batch], threads: int) -> Iterator[Counts]:
    """Yield the statistics of each batch in order, prefetching about one batch per thread."""
    if threads == 1:
        yield from map(evaluate_batch, batches)  # inline: PyTorch starts a new thread pool for every calling thread
        return
    pending = deque[Future[Counts]]()
    with ThreadPoolExecutor(threads, "evaluate") as pool:
        for batch in batches:
            pending.append(pool.submit(evaluate_batch, batch))
            if len(pending) > threads:
                yield pending.popleft().result()
        for future in pending:
            yield future.result()
