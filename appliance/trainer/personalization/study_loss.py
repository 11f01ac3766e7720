"""A study's loss as a function of logits. Personalization fits and compares everything by it."""

import functools
import math
from collections.abc import Callable
from threading import Event

import torch
from torch import Tensor

from appliance.tensors.backward_pass import compute_gradients
from appliance.trainer.task import Task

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
                loss = self._evaluate(variable, targets)
                (gradient,) = compute_gradients(loss, [variable])
        except RuntimeError:  # a task with a custom training loop needs its loss only for evaluation
            gradient = None

        if gradient is None:
            return torch.zeros_like(logits)
        return gradient.nan_to_num(nan=0.0, posinf=0.0, neginf=0.0)

    @functools.cached_property
    def class_weights(self) -> Tensor:
        """Each class's weight in the loss, relative to the largest, as shown by the gradient at uniform logits."""
        logits, targets = self.uniform_samples
        # Sample i has class i, so the entry (i, i) is proportional to the weight of class i.
        weights = self.gradient(logits, targets).diagonal().abs()
        is_weighted = weights.min() < (1 - _TOLERANCE) * weights.max()
        if is_weighted:
            return weights / weights.max()
        return torch.ones(self._classes)

    @property
    def upweighted_classes(self) -> list[int]:
        """The classes that weigh more than the lightest class."""
        is_upweighted = self.class_weights > (1 + _TOLERANCE) * self.class_weights.min()
        return is_upweighted.nonzero().flatten().tolist()

    @functools.cached_property
    def scale(self) -> float:
        """The size of this loss relative to the cross entropy, at uniform logits."""
        logits, targets = self.uniform_samples
        loss = self(logits, targets)
        cross_entropy = math.log(self._classes)
        return abs(loss) / cross_entropy

    @property
    def uniform_samples(self) -> tuple[Tensor, Tensor]:
        """The logits and targets of one sample per class, for which all classes are predicted to be equally likely."""
        return torch.zeros(self._classes, self._classes), torch.arange(self._classes)

    def accepts_log_probabilities(self) -> bool:
        """Return whether the loss applies a softmax, so that log-probabilities can take the place of logits."""
        _, targets = self.uniform_samples
        logits = torch.eye(self._classes) / 2 + 0.25
        loss_of_logits = self(logits, targets)
        loss_of_log_probabilities = self(logits.log_softmax(dim=1), targets)
        return math.isclose(loss_of_logits, loss_of_log_probabilities, rel_tol=_TOLERANCE)

    def reduction(self, baseline: Tensor, logits: Tensor, targets: Tensor) -> tuple[float, float]:
        """Return the loss of ``baseline`` minus the loss of ``logits``, and the standard error of that difference.

        Both numbers are 0 if either is not finite. The standard error comes from the delete-a-group jackknife.
        """
        mean = self(baseline, targets) - self(logits, targets)

        groups = min(len(targets), _JACKKNIFE_GROUPS)
        variance = 0.0
        if groups > 1:
            sample_groups = torch.arange(len(targets)) % groups
            estimates = []
            for group in range(groups):
                kept = sample_groups != group
                estimates.append(self(baseline[kept], targets[kept]) - self(logits[kept], targets[kept]))
            variance = torch.tensor(estimates, dtype=torch.float64).var(correction=0).item()
        error = math.sqrt((groups - 1) * variance)

        if math.isfinite(mean) and math.isfinite(error):
            return mean, error
        return 0.0, 0.0

    def _evaluate(self, logits: Tensor, targets: Tensor) -> Tensor:
        is_interruptible = logits.numel() >= _MIN_INTERRUPTIBLE_LOGITS
        if is_interruptible and self._stop is not None and self._stop.is_set():
            raise Interrupted
        return self._loss(logits.to(self._device), targets.to(self._device))
