"""The trainer of a study with ``last_layer``. It answers the base model's query, or else trains as usual."""

import bisect
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from threading import Event
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn import functional

from appliance.aggregation.count_rounding import update_weight
from appliance.aggregation.counts import Counts
from appliance.aggregation.lda.linear_algebra import Floats
from appliance.aggregation.lda.queries import MAX_ACTIVE_PERSONS, SITE_SIZES, TEMPERATURES, Query, read_query
from appliance.aggregation.serialization import read_layout, serialize_arrays
from appliance.common.small_counts import MIN_ROWS
from appliance.protocol.settings import Machine
from appliance.protocol.study import Study
from appliance.tables.report_lines import warning_line
from appliance.tensors.forward_pass import run_network
from appliance.trainer.datasets.sample_datasets import split_indices
from appliance.trainer.evaluation.evaluator import HeartbeatCallback
from appliance.trainer.images.dataset import LabelledImage
from appliance.trainer.images.directory import format_examples
from appliance.trainer.images.task import ImageClassification
from appliance.trainer.task import Task
from appliance.trainer.trainer import ProgressCallback, Trainer, TrainingResult

_Batches = Iterator[tuple[Floats, Sequence[LabelledImage]]]
"""The inputs of the last layer [images, features], with their images."""


class LdaTrainer(Trainer):
    """A ``Trainer`` whose first updates are the statistics of ``appliance.aggregation.lda``."""

    task: ImageClassification

    def __init__(self, study: Study, task: Task, machine: Machine, **keywords: Any) -> None:
        """See ``Trainer`` for the keyword arguments."""
        super().__init__(study.training, task, machine, last_round=study.rounds.last, **keywords)
        self._study = study

        images = self.task.training.images
        persons_by_class = defaultdict[int, set[str]](set)
        for image in images:
            persons_by_class[image.label].add(_person(image))
        rare_labels = {label for label, persons in persons_by_class.items() if len(persons) < MIN_ROWS}
        self._admitted = [image for image in images if image.label not in rare_labels]

        if rare_labels and self.may_train:
            names = format_examples([task.class_names[label] for label in sorted(rare_labels)])
            text = (
                f"the computed last layer leaves out this site's images of {names}, because fewer than {MIN_ROWS} "
                "images, persons or groups of each train here. A class that no site sums is predicted only after "
                "training; see task.options.last_layer"
            )
            task.notes = [*task.notes, warning_line(text)]

    def load_trained(self, weights: bytes) -> None:
        """See ``Trainer.load_trained``. Statistics are no model."""
        if read_layout(weights) == self.layout:
            super().load_trained(weights)

    def train(
        self,
        base: bytes,
        *,
        stop: Event,
        progress: ProgressCallback | None = None,
        heartbeat: HeartbeatCallback | None = None,
        **keywords: Any,
    ) -> TrainingResult | None:
        """See ``Trainer.train``. A query has no checkpoints."""
        query = read_query(self._study, base)
        if query is None:
            return super().train(base, stop=stop, progress=progress, heartbeat=heartbeat, **keywords)

        def report(fraction: float) -> None:
            if progress is not None:
                progress(0, fraction * self.settings.epochs)
            if heartbeat is not None:
                heartbeat()
            if stop.is_set():
                raise InterruptedError

        self._require_training_site()
        if query.step == "moments":  # the counts have changed no weight, so this model has been evaluated
            self.network.load(base)
            counts = Counts.empty_for(self)
            withheld = b""
        else:
            counts = self.evaluate_shared(base, stop, heartbeat)
            withheld = self.evaluate_withheld(stop, heartbeat)
        try:
            report(0.0)
            sums = self._answer(query, report)
        except InterruptedError:
            return None

        # The weighted mean of the updates, times their total weight, is then the total of the sums.
        weight = update_weight(self._study, self.samples)
        update = serialize_arrays({name: (values / weight).astype(np.float32) for name, values in sums.items()})
        return TrainingResult(weights=update, samples=self.samples, counts=counts.encode(), withheld_counts=withheld)

    def _answer(self, query: Query, report: Callable[[float], None]) -> dict[str, Floats]:
        layer = [module for module in self.network.module.modules() if isinstance(module, nn.Linear)][-1]
        if query.step == "losses":
            validation = [self.task.held_out.images[index] for index in self.evaluation.indices.tolist()]
            return _sum_losses(layer, self._read_features(layer, validation, report))
        if query.step == "counts":
            return _count_persons(query, self._read_features(layer, sorted(self._admitted, key=_person), report))
        return _sum_moments(query, self._read_features(layer, self._admitted, report))

    def _read_features(
        self, layer: nn.Linear, images: Sequence[LabelledImage], report: Callable[[float], None]
    ) -> _Batches:
        """Yield what the loaded network passes to its last layer."""
        dataset = self.task.held_out.with_images(images)  # without augmentation
        network = self.network.module.train(mode=False)
        captured: list[Tensor] = []
        places = split_indices(torch.arange(len(images)), self.settings.batch_size)

        done = 0
        for pixels, _ in dataset.batches(places):
            with torch.no_grad(), layer.register_forward_pre_hook(lambda _, inputs: captured.extend(inputs)):
                run_network(self.task, network, pixels.to(self.device))
            features = captured.pop().double().numpy(force=True)
            yield features, images[done : done + len(features)]
            done += len(features)
            report(done / len(images))


def _person(image: LabelledImage) -> str:
    """Return what the minimum counts take for an image's person. Copies of an image count once."""
    return image.person or image.group or image.content_id or image.name


def _count_persons(query: Query, batches: _Batches) -> dict[str, Floats]:
    """Count the persons, and those who activate each feature. A person's images must be consecutive."""
    persons = 0
    active = np.zeros(query.features)
    is_counted = np.zeros(query.features, bool)
    previous = None
    for features, images in batches:
        for is_active, image in zip(features != 0, images, strict=True):
            if _person(image) != previous:
                previous = _person(image)
                persons += 1
                is_counted[:] = False
            active += is_active & ~is_counted
            is_counted |= is_active

    sizes = np.zeros(len(SITE_SIZES))
    if persons:
        sizes[bisect.bisect_right(SITE_SIZES, persons) - 1] = 1
    return {"active": np.minimum(active, MAX_ACTIVE_PERSONS), "sizes": sizes}


def _sum_moments(query: Query, batches: _Batches) -> dict[str, Floats]:
    totals = {tensor.name: np.zeros(tensor.shape) for tensor in query.layout}
    projection = None if query.has_whole_covariance else query.projection()
    for features, images in batches:
        labels = [image.label for image in images]
        np.add.at(totals["counts"], labels, 1)
        np.add.at(totals["sums"], labels, features)
        totals["squares"] += np.square(features).sum(axis=0)
        if query.directions:
            common = query.without_rare(features)
            projected = common if projection is None else common @ projection
            totals["products"] += common.T @ projected
    return totals


def _sum_losses(layer: nn.Linear, batches: _Batches) -> dict[str, Floats]:
    weight = layer.weight.detach().double().cpu()
    bias = layer.bias.detach().double().cpu()
    losses = np.zeros(len(TEMPERATURES))
    for features, images in batches:
        logits = functional.linear(torch.from_numpy(features), weight, bias)
        labels = torch.tensor([image.label for image in images])
        for index, temperature in enumerate(TEMPERATURES):
            losses[index] += functional.cross_entropy(logits / temperature, labels, reduction="sum").item()
    return {"losses": losses}
