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

from appliance.aggregation.counts import MOST_CASES, Counts
from appliance.common.errors import OperatorError
from appliance.common.model_metadata import MOST_CLASSES, MOST_METRICS, MetricNames
from appliance.trainer.samples import Batch, split
from appliance.trainer.task import Task

LEAST_CASES = 10
"""A site with fewer validation samples reports no statistics, because they could identify an individual sample."""

_MOST_AT_ONCE = 500
"""Samples per forward pass, which gives 4 MB of activations. Larger batches need more memory and are no faster."""
_BATCHES_AT_ONCE = 8
"""Maximum ratio of evaluation to training batch size. Training keeps all layers' activations; evaluation, only one."""

_MOST_THREADS = 4
"""Each thread needs memory for the activations of its batch."""

Heard = Callable[[], object]
"""Called periodically during long operations to signal liveness."""


class Evaluator:
    """Computes evaluation statistics (``Counts``) on a task's validation set. Thread-safe.

    Attributes:
        empty: the statistics of zero samples.
        batch_size: the maximum number of samples per forward pass.
    """

    def __init__(self, task: Task, device: torch.device, threads: int, batch_size: int) -> None:
        """
        Args:
            threads: the number of PyTorch's intra-op threads.
            batch_size: the training batch size.

        Raises OperatorError if the task's number of classes or its metric names are invalid.
        """
        if task.classes != 0 and not 2 <= task.classes <= MOST_CLASSES:
            raise OperatorError(
                f"the task {task.name}: classes is {task.classes}; it must be 2 to {MOST_CLASSES}, or 0 for "
                "accuracy and loss only"
            )
        try:
            names = msgspec.convert([*task.metrics], MetricNames)
        except msgspec.ValidationError:
            raise OperatorError(
                f"the task {task.name}: its metrics are {[*task.metrics]}; at most {MOST_METRICS} are allowed, with "
                "names of up to 40 letters, digits, spaces and %._/()-, starting with a letter or digit"
            ) from None
        self.none = Counts.none(task.classes, names)
        self._task = task
        self._device = device
        self.at_once = min(_BATCHES_AT_ONCE * batch_size, _MOST_AT_ONCE)
        # Evaluate serially if PyTorch is already multithreaded or runs on a GPU.
        alone = threads > 1 or device.type != "cpu"
        self._threads = 1 if alone else min(len(os.sched_getaffinity(0)), _MOST_THREADS)

    def count(
        self,
        network: nn.Module,
        stop: Event | None = None,
        heard: Heard | None = None,
        places: Tensor | None = None,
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
        if places is None:
            places = torch.arange(min(len(self._task.held_out), MOST_CASES))
        judge = functools.partial(self._count_part, network, stop)
        total = self.none
        for number, counts in enumerate(
            _judged(judge, self._task.held_out.batches(split(places, self.at_once)), self._threads)
        ):
            if number and heard is not None:
                heard()
            total += counts
        return total

    def _count_part(self, network: nn.Module, stop: Event | None, batch: Batch) -> Counts:
        if stop is not None and stop.is_set():
            return self.none
        # Not inference_mode: a network may cache a tensor from this pass and use it in training later.
        with torch.no_grad():  # thread-local
            features, targets = (tensor.to(self._device) for tensor in batch)
            return self.counted(network(self._task.inputs(features)), targets)

    def counted(self, outputs: Tensor, targets: Tensor) -> Counts:
        """Return the statistics of one batch of outputs. Raises the same errors as ``evaluate``."""
        task = self._task
        right, loss = task.right(outputs, targets), task.loss(outputs, targets).item()
        own = {name: self._mean(name, metric(outputs, targets), len(targets)) for name, metric in task.metrics.items()}
        means, defined = (
            {name: mean for name, (mean, _) in own.items()},
            {name: rows for name, (_, rows) in own.items()},
        )
        if not 0 <= right <= len(targets):
            raise OperatorError(
                f"the task reports {right} correct predictions for {len(targets)} samples: {type(task).__name__}.right "
                "must return the number of correct predictions in a batch"
            )
        if not task.classes:
            return Counts.of(len(targets), right, loss).with_own(means, defined)
        if outputs.shape != (len(targets), task.classes) or targets.shape != (len(targets),):
            raise OperatorError(
                f"the task {task.name} has {task.classes} classes, but its outputs have shape {tuple(outputs.shape)} "
                f"for targets of shape {tuple(targets.shape)}; it must return one logit per class"
            )
        classes = targets.cpu().numpy()
        if classes.min() < 0 or classes.max() >= task.classes:
            raise OperatorError(
                f"the task {task.name} has {task.classes} classes (from 0), but a target is out of range"
            )
        return Counts.of_classes(outputs.float().cpu().numpy(), classes, right, loss).with_own(means, defined)

    def _mean(self, name: str, numbers: Tensor, rows: int) -> tuple[float, int]:
        """Return the mean and the count of the values that are not NaN."""
        if numbers.numel() != rows:
            raise OperatorError(
                f"the task {self._task.name}: its metric {name} must return a number for each of {rows} samples, but "
                f"returns shape {tuple(numbers.shape)}"
            )
        numbers = numbers.float().reshape(-1)
        known = numbers[~numbers.isnan()]
        return known.mean().item() if len(known) else 0.0, len(known)


def _judged(judge: Callable[[Batch], Counts], batches: Iterable[Batch], threads: int) -> Iterator[Counts]:
    """Yield the statistics of each batch in order, prefetching about one batch per thread."""
    if threads == 1:
        yield from map(judge, batches)  # inline: PyTorch starts a new thread pool for every calling thread
        return
    waiting = deque[Future[Counts]]()
    with ThreadPoolExecutor(threads, "evaluate") as pool:
        for batch in batches:
            waiting.append(pool.submit(judge, batch))
            if len(waiting) > threads:
                yield waiting.popleft().result()
        for each in waiting:
            yield each.result()
