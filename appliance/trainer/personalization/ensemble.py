"""Combines a site's own model and a common one into this site's answers."""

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
    """A site's own model, and how it is combined with a common model.

    Attributes:
        model: the own model's bytes.
    """

    model: bytes
    kind: ModelKind
    part: EnsembleWeights


def kept_for(folder: Path, study: StudyName, common: Digest) -> PersonalizedModel:
    """Return this site's own model for a common model of a study; ``folder``: the trainer's.

    Raises OperatorError with the reason if it has none.
    """
    files = LocalModelStore(folder)
    own = files.get(study)
    if own is None:
        raise OperatorError("this site has trained no model of its own")
    if own.why:
        raise OperatorError(own.why)
    part, content = own.parts.get(common), files.model(own)
    if part is None or content is None:
        raise OperatorError("this site has not compared this version with a model of its own")
    return PersonalizedModel(content, own.kind, part)


def network_of(
    kind: ModelKind, content: bytes, load: Callable[[bytes], nn.Module], device: torch.device | None = None
) -> nn.Module:
    """Return a site's own model as a module; ``load`` returns a network of the study with a model's weights."""
    return trees_in(content).to(device) if kind == "trees" else load(content)


class EnsembleModule(nn.Module):
    """Both networks as one: returns the logarithms of the answer's probabilities."""

    def __init__(self, common: nn.Module, own: nn.Module, part: EnsembleWeights) -> None:
        super().__init__()
        self.common = common
        self.own = own
        self._part = part

    def forward(self, inputs: Tensor) -> Tensor:
        """Return [rows, classes] for the inputs of the task's network."""
        return self._part.answer(self.own(inputs), self.common(inputs))
