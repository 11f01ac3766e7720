"""The ensemble of a site's local model and a global model."""

from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

import torch
from torch import Tensor, nn

from appliance.common.errors import OperatorError
from appliance.common.ids import Digest, StudyName
from appliance.trainer.personalization.ensemble_weights import EnsembleWeights
from appliance.trainer.personalization.store import LocalModelStore, ModelKind
from appliance.trainer.tabular.tree_model import trees_in


@dataclass(frozen=True, slots=True)
class PersonalizedModel:
    """A site's local model and its weights in the ensemble with one global model.

    Attributes:
        model: the serialized local model.
    """

    model: bytes
    kind: ModelKind
    part: EnsembleWeights


def kept_for(folder: Path, study: StudyName, common: Digest) -> PersonalizedModel:
    """Return this site's personalization of a study's global model, from the trainer's state directory.

    Raises OperatorError with the reason if there is none.
    """
    files = LocalModelStore(folder)
    own = files.get(study)
    if own is None:
        raise OperatorError("this site has not trained a local model")
    if own.why:
        raise OperatorError(own.why)
    part, content = own.parts.get(common), files.model(own)
    if part is None or content is None:
        raise OperatorError("this site has not compared this version with its local model")
    return PersonalizedModel(content, own.kind, part)


def network_of(
    kind: ModelKind, content: bytes, load: Callable[[bytes], nn.Module], device: torch.device | None = None
) -> nn.Module:
    """Deserialize a local model. ``load`` returns the study's network with the given weights."""
    return trees_in(content).to(device) if kind == "trees" else load(content)


class EnsembleModule(nn.Module):
    """Ensembles the global and the local network, and returns log-probabilities."""

    def __init__(self, common: nn.Module, own: nn.Module, part: EnsembleWeights) -> None:
        super().__init__()
        self.common = common
        self.own = own
        self._part = part

    def forward(self, inputs: Tensor) -> Tensor:
        """Return log-probabilities [samples, classes] for a batch of network inputs."""
        return self._part.answer(self.own(inputs), self.common(inputs))
