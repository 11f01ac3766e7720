"""Judges a network on this site's held-out rows."""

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
"""A site with fewer held-out rows tells no counts: from the counts of a few rows, a row could be recognised."""

_MOST_AT_ONCE = 500
"""Held-out samples in one forward pass: hidden layers of 4 MB. More samples are no faster, and need more memory."""
_BATCHES_AT_ONCE = 8
"""Mini-batches in one forward pass at most: training keeps all layers of one mini-batch, judging only one layer."""

_MOST_THREADS = 4
"""Each thread needs memory for its samples' hidden layers."""

Heard = Callable[[], object]
"""Is called now and then during long work, to show that it goes on."""


class Evaluator:
    """Computes the counts on a task's held-out rows. Threads may call its methods at the same time.

    Attributes:
        none: the counts of zero samples.
        at_once: how many samples go through the network together at most.
    """

    def __init__(self, task: Task, device: torch.device, threads: int, batch_size: int) -> None:
        """
        Args:
            threads: how many PyTorch uses.
            batch_size: of the training.

        Raises OperatorError if the task's number of classes can't be used, or the names of its metrics.
        """
        if task.classes != 0 and not 2 <= task.classes <= MOST_CLASSES:
            raise OperatorError(
                f"the task {task.name}: its classes are {task.classes}; 2 to {MOST_CLASSES} are possible, or 0 for "
                "accuracy and loss only"
            )
        try:
            names = msgspec.convert([*task.metrics], MetricNames)
        except msgspec.ValidationError:
            raise OperatorError(
                f"the task {task.name}: its metrics are {[*task.metrics]}; {MOST_METRICS} are possible at most, and "
                "their names have up to 40 letters, digits, spaces and %._/()-, first a letter or digit"
            ) from None
        self.none = Counts.none(task.classes, names)
        self._task = task
        self._device = device
        self.at_once = min(_BATCHES_AT_ONCE * batch_size, _MOST_AT_ONCE)
        # One thread if PyTorch itself uses several, or a GPU.
        alone = threads > 1 or device.type != "cpu"
        self._threads = 1 if alone else min(len(os.sched_getaffinity(0)), _MOST_THREADS)

    def count(
        self,
        network: nn.Module,
        stop: Event | None = None,
        heard: Heard | None = None,
        places: Tensor | None = None,
    ) -> Counts:
        """Return the counts of the held-out samples, the same with any number of threads.

        Args:
            network: on the device; afterwards it is in the mode for judging.
            stop: when set, judging ends early, and the counts are not complete.
            heard: is called after each part of the samples: with a large network, a part may take a minute.
            places: which samples to count; None: all.

        Raises OperatorError if the task's answers can't be counted.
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
        # Not inference_mode: a network may keep a tensor from this pass, and train with it later.
        with torch.no_grad():  # of this thread alone
            features, targets = (tensor.to(self._device) for tensor in batch)
            return self.counted(network(self._task.inputs(features)), targets)

    def counted(self, outputs: Tensor, targets: Tensor) -> Counts:
        """Return the counts of the network's answers to some samples. Raises as ``count`` does."""
        task = self._task
        right, loss = task.right(outputs, targets), task.loss(outputs, targets).item()
        own = {name: self._mean(name, metric(outputs, targets), len(targets)) for name, metric in task.metrics.items()}
        means, defined = (
            {name: mean for name, (mean, _) in own.items()},
            {name: rows for name, (_, rows) in own.items()},
        )
        if not 0 <= right <= len(targets):
            raise OperatorError(
                f"the task counts {right} right answers in {len(targets)} samples: {type(task).__name__}.right must "
                "return how many samples of a batch are right"
            )
        if not task.classes:
            return Counts.of(len(targets), right, loss).with_own(means, defined)
        if outputs.shape != (len(targets), task.classes) or targets.shape != (len(targets),):
            raise OperatorError(
                f"the task {task.name} has {task.classes} classes, and its network returns {tuple(outputs.shape)} "
                f"numbers for {tuple(targets.shape)} targets; with classes it must return a logit of each class"
            )
        classes = targets.cpu().numpy()
        if classes.min() < 0 or classes.max() >= task.classes:
            raise OperatorError(f"the task {task.name} has {task.classes} classes, numbered from 0, and other targets")
        return Counts.of_classes(outputs.float().cpu().numpy(), classes, right, loss).with_own(means, defined)

    def _mean(self, name: str, numbers: Tensor, rows: int) -> tuple[float, int]:
        """Return the mean of the rows that have a value, and the number of these rows."""
        if numbers.numel() != rows:
            raise OperatorError(
                f"the task {self._task.name}: its metric {name} must return a number for each of {rows} rows, and "
                f"returns the shape {tuple(numbers.shape)}"
            )
        numbers = numbers.float().reshape(-1)
        known = numbers[~numbers.isnan()]
        return known.mean().item() if len(known) else 0.0, len(known)


def _judged(judge: Callable[[Batch], Counts], batches: Iterable[Batch], threads: int) -> Iterator[Counts]:
    """Yield the counts of all batches, in order. Reads only about as many batches ahead as there are threads."""
    if threads == 1:
        yield from map(judge, batches)  # in this thread: PyTorch starts its own threads anew for each other one
        return
    waiting = deque[Future[Counts]]()
    with ThreadPoolExecutor(threads, "judge") as pool:
        for batch in batches:
            waiting.append(pool.submit(judge, batch))
            if len(waiting) > threads:
                yield waiting.popleft().result()
        for each in waiting:
            yield each.result()
