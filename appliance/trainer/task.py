"""What a study learns: the network, the data, the loss, and which answers are right. Plug-ins subclass ``Task``."""

import hashlib
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING

import msgspec
import numpy as np
from numpy.typing import NDArray
from torch import Tensor, nn
from torch.nn import functional

from appliance.common.model_metadata import ModelLayout
from appliance.common.settings import Training
from appliance.trainer.samples import Rows, Samples, Stored

if TYPE_CHECKING:  # loads PyTorch's compiler: a second and 75 MB
    from torch.optim import Optimizer

__all__ = ["Rows", "Samples", "Stored", "Task", "fingerprint"]


class Task(ABC):
    """A study's network, one site's data, and how to train and judge. Only the network and the data have no default.

    By default, a task is a classification with int64 classes as targets, [rows], and logits as outputs, trained by
    Adam.

    Attributes:
        name, version: a change that gives a model's numbers another meaning needs a new version. Together with the
            shapes of the tensors that travel, they are the task's fingerprint, which all sites of a study must share.
        training: this site's own rows.
        held_out: the held-out rows. The metrics are computed over all sites' rows together, so no row should be held
            out by two sites.
        classes: how many classes there are, the same at every site: the network returns a logit for each, and the
            targets are whole numbers from 0. With 0 classes, the metrics are accuracy and loss only.
        metrics: this task's own, such as "error in euros", the same at every site: functions of a batch's outputs and
            targets that return a number for each row. The metric is the mean over all sites' rows.
        class_names: the names of the classes, in order, as a part of the fingerprint; empty: not checked. If each site
            numbers its own classes (``ImageFolder``, label encoders), a site that lacks one has other numbers, and
            would teach wrong labels. With names, it is refused.
        notes: what this site's operator should know about its data. Nobody else reads them.
        shard: a part of the random seed, so that each site has its own.
        largest_gradient: gradients with a larger norm are scaled down to this one before each step; None: never.
        table_ends: the least and the largest value of the last column of ``table``, if a study gives them and no value
            is missing. With a privacy budget, its mean and spread are then more exact.
        parts: how many parts of a mini-batch are computed one after another, to save memory.
    """

    name: str
    version: str = "1"
    classes: int = 0
    metrics: Mapping[str, Callable[[Tensor, Tensor], Tensor]] = {}
    largest_gradient: float | None = None
    parts: int = 1
    table_ends: tuple[float, float] | None = None
    class_names: Sequence[str] = ()
    notes: Sequence[str] = ()

    def __init__(self, training: Rows, held_out: Rows, *, shard: int = 0) -> None:
        self.training = training
        self.held_out = held_out
        self.shard = shard

    @abstractmethod
    def network(self) -> nn.Module:
        """Return a fresh network, with random weights from PyTorch's default generator.

        Between the sites travel the parameters with ``requires_grad`` and the statistics of BatchNorm. Everything else,
        such as frozen pretrained weights, must be the same at every site.
        """

    def inputs(self, features: Tensor) -> Tensor:
        """Return the network's inputs for a batch of features."""
        return features

    def answers(self, outputs: Tensor) -> Tensor:
        """Return an exported program's answers, from the network's outputs for a batch."""
        return outputs

    def loss(self, outputs: Tensor, targets: Tensor) -> Tensor:
        """Return the mean loss of a batch, a scalar. Class weights belong here."""
        return functional.cross_entropy(outputs, targets)

    def right(self, outputs: Tensor, targets: Tensor) -> int:
        """Return how many of a batch's answers are right, for the accuracy.

        The default returns 0 if the outputs aren't logits of classes, as for amounts. Then the task has no accuracy.
        """
        if outputs.ndim != 2 or outputs.shape[1] < 2 or targets.is_floating_point():
            return 0
        return int((outputs.argmax(1) == targets).sum())

    def optimizer(self, parameters: Sequence[nn.Parameter], settings: Training) -> "Optimizer | None":  # noqa: ARG002
        """Return a fresh optimizer of ``torch.optim`` for each round; None: the product's own Adam."""
        return None

    def schedule(self, round_: int, share: float) -> float:  # noqa: ARG002 - for those that override it
        """Return a factor for the learning rate; ``share``: how much of the round's training is done, 0 to 1."""
        return 1.0

    @property
    def table(self) -> NDArray[np.float32] | None:
        """This site's numbers, [rows, columns], if the network needs each column's mean and spread over all sites.

        NaN is a missing value. The network has a buffer ``pooled``, [4, columns], for these statistics
        (``aggregation.sums``). The sites tell their sums before the first training.
        """
        return None

    def fit(self, network: nn.Module, settings: Training, tell: Callable[[float], None]) -> None:
        """Override this to train the network in place with your own loop, which then replaces the training hooks above.

        Call ``tell`` at least every minute with the share that is done, 0 to 1. It raises an exception to end the
        training early: don't catch that.
        """
        raise NotImplementedError

    @property
    def has_own_loop(self) -> bool:
        """Whether ``fit`` is overridden."""
        return type(self).fit is not Task.fit


def fingerprint(task: Task, layout: ModelLayout) -> str:
    """Return a task's fingerprint, such as "ann 1 (3f1c0b9a7d42)": its name, its version and a hash.

    The hash is of the shapes, the names of the task's own metrics, and the names of its classes if it has any.
    """
    names = [list(map(str, task.class_names))] if len(task.class_names) else []
    content = msgspec.json.encode([*layout, *task.metrics, *names])
    return f"{task.name} {task.version} ({hashlib.sha256(content).hexdigest()[:12]})"
