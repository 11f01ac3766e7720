"""A study's loss as a function of logits. Personalization fits and compares everything by it."""

import functools
import math
from collections.abc import Callable
from threading import Event

import torch
from torch import Tensor

from appliance.trainer.task import Task
from appliance.trainer.training.backward_pass import compute_gradients

_JACKKNIFE_GROUPS = 50
_TOLERANCE = 1e-4
_MIN_INTERRUPTIBLE_LOGITS = 10_000
"""Smaller sets are not interrupted: their comparison is too short to delay a round."""


class Interrupted(Exception):  # noqa: N818 - not an error: a round has preempted the operation
    """The operation was stopped without a result and can be retried later."""


class StudyLoss:
    """``Task.loss`` of a classification task, for logits [samples, classes] and class indices on the CPU.

    The loss is always taken over a whole set of samples. A class-weighted cross entropy divides by the sum of the
    weights, so the losses of single samples would lose the weights.

    Methods may raise Interrupted once ``stop`` is set.
    """

    def __init__(self, task: Task, device: torch.device | None = None, stop: Event | None = None) -> None:
        self._loss: Callable[[Tensor, Tensor], Tensor] = task.loss
        self._classes = task.classes
        self._device = device
        self._stop = stop

    def __call__(self, logits: Tensor, targets: Tensor) -> float:
        """Return the mean loss; infinity if it is undefined."""
        with torch.no_grad():
            loss = float(self._evaluate(logits, targets))
        return math.inf if math.isnan(loss) else loss

    def gradient(self, logits: Tensor, targets: Tensor) -> Tensor:
        """Return the gradient with respect to the logits; zeros if the loss has none."""
        variable = logits.clone().requires_grad_()
        try:
            with torch.enable_grad():
                (gradient,) = compute_gradients(self._evaluate(variable, targets), [variable])
        except RuntimeError:  # a task with a custom training loop needs its loss only for evaluation
            gradient = None
        return torch.zeros_like(logits) if gradient is None else gradient.nan_to_num(0.0, 0.0, 0.0)

    @functools.cached_property
    def class_weights(self) -> Tensor:
        """Each class's weight in the loss, relative to the largest, as shown by the gradient at uniform logits."""
        weights = self.gradient(*self.uniform_samples).diagonal().abs()
        is_weighted = weights.min() < (1 - _TOLERANCE) * weights.max()
        return weights / weights.max() if is_weighted else torch.ones(self._classes)

    @property
    def upweighted_classes(self) -> list[int]:
        """The classes that weigh more than the lightest class."""
        return (self.class_weights > (1 + _TOLERANCE) * self.class_weights.min()).nonzero()[:, 0].tolist()

    @functools.cached_property
    def scale(self) -> float:
        """The size of this loss relative to the cross entropy, at uniform logits."""
        return abs(self(*self.uniform_samples)) / math.log(self._classes)

    @property
    def uniform_samples(self) -> tuple[Tensor, Tensor]:
        """The logits and targets of one sample per class, for which all classes are predicted to be equally likely."""
        return torch.zeros(self._classes, self._classes), torch.arange(self._classes)

    def accepts_log_probabilities(self) -> bool:
        """Return whether the loss applies a softmax, so that log-probabilities can take the place of logits."""
        _, targets = self.uniform_samples
        logits = torch.eye(self._classes) / 2 + 0.25
        return math.isclose(self(logits, targets), self(logits.log_softmax(1), targets), rel_tol=_TOLERANCE)

    def reduction(self, baseline: Tensor, logits: Tensor, targets: Tensor) -> tuple[float, float]:
        """Return by how much ``logits`` lower the loss of ``baseline``, and its standard error; zeros if not finite.

        The standard error is that of the delete-a-group jackknife.
        """
        mean, groups = self(baseline, targets) - self(logits, targets), min(len(targets), _JACKKNIFE_GROUPS)
        subsets = (torch.arange(len(targets)) % groups != group for group in range(groups if groups > 1 else 0))
        estimates = [self(baseline[kept], targets[kept]) - self(logits[kept], targets[kept]) for kept in subsets]
        error = math.sqrt((groups - 1) * float(torch.tensor(estimates or [0.0], dtype=torch.float64).var(correction=0)))
        return (mean, error) if math.isfinite(mean) and math.isfinite(error) else (0.0, 0.0)

    def _evaluate(self, logits: Tensor, targets: Tensor) -> Tensor:
        if self._stop is not None and logits.numel() >= _MIN_INTERRUPTIBLE_LOGITS and self._stop.is_set():
            raise Interrupted
        return self._loss(logits.to(self._device), targets.to(self._device))
