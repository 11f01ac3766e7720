"""Measures on the validation set how much a global model improves on a site's local model."""

import math
from collections.abc import Callable
from threading import Event

import torch
from torch import Tensor, nn
from torch.nn import functional

from appliance.common.ids import digest_of
from appliance.common.model_metadata import Gain, Metrics
from appliance.trainer.personalization.ensemble_weights import EnsembleWeights, fitted, misleads, offset_of
from appliance.trainer.samples import Rows, split
from appliance.trainer.trainer import Trainer
from appliance.trainer.training_loop import denormals_flushed

_MOST_NUMBERS = 4_000_000
"""Limit on a model's logits in a comparison (16 MB). Larger datasets are subsampled with a fixed stride."""
_MOST_SINGLE = 500
"""The number of samples whose individual losses are computed, for tasks without classes."""

LoadOwn = Callable[[], nn.Module]
"""Loads the local model. It may reuse the trainer's network, so the global model must be evaluated first."""


class Interrupted(Exception):  # noqa: N818 - not an error: a round needs the network
    """The operation was stopped without a result and can be retried later."""


def compare(trainer: Trainer, common: bytes, own: LoadOwn, stop: Event) -> tuple[EnsembleWeights | None, Gain]:
    """Return the weights for ensembling a global model with the local model, and the gain from the global model.

    Tasks without classes can't be ensembled, so their weights are None. Raises Interrupted if ``stop`` is set.
    """
    if trainer.task.classes:
        return _by_answers(trainer, common, own, stop)
    together, shared = _judged(trainer, trainer.network.load(common), stop)
    alone, single = _judged(trainer, own(), stop)
    return None, Gain(digest_of(common), together, alone, None, *_mean(single - shared))


def _by_answers(trainer: Trainer, common: bytes, own: LoadOwn, stop: Event) -> tuple[EnsembleWeights, Gain]:
    task, network = trainer.task, trainer.network.load(common)
    seen, known = _outputs(trainer, network, task.training, stop)
    shared, targets = _outputs(trainer, network, task.held_out, stop)
    alone, _ = _outputs(trainer, own(), task.held_out, stop)
    every, classes = torch.cat([seen, shared]), torch.cat([known, targets])
    offset = offset_of(every, classes)
    alone_only = EnsembleWeights(1.0, offset.tolist()) if misleads(every + offset, classes) else None
    answers = torch.empty_like(shared)
    for half, other in ((slice(0, None, 2), slice(1, None, 2)), (slice(1, None, 2), slice(0, None, 2))):
        # Two-fold cross-validation: each half is evaluated with weights fitted on the other half.
        part = alone_only or fitted(alone[other], shared[other], targets[other], offset)
        answers[half] = part.answer(alone[half], shared[half])
    single, both = (functional.cross_entropy(each, targets, reduction="none") for each in (alone, answers))
    together, by_itself, own_answer = (_metrics(trainer, each, targets) for each in (shared, alone, answers))
    gain = Gain(digest_of(common), together, by_itself, own_answer, *_mean(single - both))
    return alone_only or fitted(alone, shared, targets, offset), gain


def _outputs(trainer: Trainer, network: nn.Module, rows: Rows, stop: Event) -> tuple[Tensor, Tensor]:
    """Return a network's logits for a dataset, and the corresponding labels."""
    step = -(-len(rows) * trainer.task.classes // _MOST_NUMBERS)
    found = list[tuple[Tensor, Tensor]]()
    network.train(mode=False)
    with torch.no_grad(), denormals_flushed():
        for features, targets in rows.batches(split(torch.arange(0, len(rows), step), trainer.judging.at_once)):
            if stop.is_set():
                raise Interrupted
            found.append((network(trainer.task.inputs(features.to(trainer.device))).float().cpu(), targets.cpu()))
    outputs, wanted = zip(*found, strict=True)
    return torch.cat(outputs), torch.cat(wanted)


def _metrics(trainer: Trainer, outputs: Tensor, targets: Tensor) -> Metrics:
    metrics = trainer.judging.counted(outputs, targets).metrics()
    assert metrics is not None  # noqa: S101 - the validation set is never empty
    return metrics


def _judged(trainer: Trainer, network: nn.Module, stop: Event) -> tuple[Metrics, Tensor]:
    """Return a network's validation metrics, and the individual losses of the first validation samples."""
    task, losses = trainer.task, list[float]()
    metrics = trainer.judging.count(network, stop).metrics()
    places = split(torch.arange(min(len(task.held_out), _MOST_SINGLE)), 1)
    with torch.no_grad(), denormals_flushed():
        for features, targets in task.held_out.batches(places):
            if stop.is_set():
                raise Interrupted
            outputs = network(task.inputs(features.to(trainer.device)))
            losses.append(task.loss(outputs, targets.to(trainer.device)).item())
    if metrics is None or stop.is_set():
        raise Interrupted
    return metrics, torch.tensor(losses, dtype=torch.float64)


def _mean(saved: Tensor) -> tuple[float, float]:
    """Return the mean and its standard error, or zeros if either is not finite."""
    mean, error = float(saved.mean()), float(saved.std()) / math.sqrt(len(saved)) if len(saved) > 1 else 0.0
    return (mean, error) if math.isfinite(mean) and math.isfinite(error) else (0.0, 0.0)
