"""The ensemble of a site's local model and a global model."""

import inspect
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

import torch
from msgspec.structs import replace
from torch import Tensor, nn

from appliance.common.errors import OperatorError
from appliance.common.ids import Digest, StudyName
from appliance.protocol.study import Study
from appliance.task_types.registry import task_type
from appliance.task_types.tabular_options import parse_options
from appliance.trainer.personalization.ensemble_weights import combine_logits
from appliance.trainer.personalization.store import EnsembleWeights, LocalModelStore, ModelKind
from appliance.trainer.tabular.tree_model import load_trees
from appliance.trainer.task import Task


@dataclass(frozen=True, slots=True)
class PersonalizedModel:
    """A site's local model and its weights in the ensemble with one global model.

    Attributes:
        model: the serialized local model.
        kind: whether the local model is the study's neural network or gradient-boosted trees.
        weights: the mixing weight and the logit bias with which the two models' predictions are combined.
    """

    model: bytes
    kind: ModelKind
    weights: EnsembleWeights


def load_personalized(
    directory: Path, study: StudyName, global_digest: Digest, task: Task | None = None
) -> PersonalizedModel:
    """Return this site's personalization of a study's global model, from the trainer's state directory.

    ``task`` is the study's task, which a tabular study can omit. Raises OperatorError with the reason if there is no
    personalization, or if it must not be used.
    """
    store = LocalModelStore(directory)
    record = store.get(study)
    if record is None:
        raise OperatorError("this site has not trained a local model")
    if disabled_reason := record.why:
        raise OperatorError(disabled_reason)

    # Until a retrained local model has been compared with this version, the model that it replaces predicts.
    if global_digest in record.waiting:
        replaced = store.replaced.get(study)
        if replaced is not None and replaced.study.first_digest == record.study.first_digest:
            store = store.replaced
            record = replace(replaced, waiting=record.waiting)

    if record.is_outdated and not _has_default_loss_and_schedule(record.study, task):
        raise OperatorError(
            "an earlier release trained this site's local model without the study's loss or schedule; "
            "it is retrained when no study is training"
        )
    if global_digest in record.rejected:
        raise OperatorError(record.rejected[global_digest])

    weights = record.parts.get(global_digest)
    content = store.get_model(record)
    if weights is None and global_digest in record.waiting:
        raise OperatorError(
            "this site has not compared this version with its local model yet; "
            "trees and large models wait until no study is training"
        )
    if weights is None or content is None:
        raise OperatorError("this site has not compared this version with its local model")
    return PersonalizedModel(model=content, kind=record.kind, weights=weights)


def _has_default_loss_and_schedule(study: Study, task: Task | None) -> bool:
    """Return whether the study is known to use the unweighted default loss and the default schedule."""
    if task_type(study.task).has_feature_columns:
        class_weights = parse_options(study.task.options).class_weights or ()
        return len(set(class_weights)) <= 1
    if task is None:
        return False

    has_default_loss = inspect.getattr_static(task, "loss") is Task.loss
    has_default_schedule = inspect.getattr_static(task, "schedule") is Task.schedule
    return has_default_loss and has_default_schedule


def load_local_network(
    kind: ModelKind, content: bytes, load: Callable[[bytes], nn.Module], device: torch.device | None = None
) -> nn.Module:
    """Deserialize a local model. ``load`` returns the study's network with the given weights."""
    if kind == "trees":
        return load_trees(content).to(device)
    return load(content)


class EnsembleModule(nn.Module):
    """Ensembles the global and the local network, and returns log-probabilities."""

    def __init__(self, global_network: nn.Module, local_network: nn.Module, weights: EnsembleWeights) -> None:
        super().__init__()
        self.common = global_network
        self.own = local_network
        self._part = weights

    def forward(self, inputs: Tensor) -> Tensor:
        """Return log-probabilities [samples, classes] for a batch of network inputs."""
        local_logits = self.own(inputs)
        global_logits = self.common(inputs)
        return combine_logits(self._part, local_logits, global_logits)
