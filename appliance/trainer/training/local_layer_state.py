"""Keeps a network's local layers in step with the global model that it holds."""

import logging

from appliance.aggregation.model_description import read_description
from appliance.common.errors import OperatorError
from appliance.trainer.training.checkpoint import parse_tensors, serialize_tensors
from appliance.trainer.training.local_layer_store import LocalLayerStore, model_key
from appliance.trainer.training.shared_tensors import Network, is_finite

log = logging.getLogger(__name__)


class LocalLayerState:
    """Moves local layers between a network and a store. Does nothing without either. Methods raise StateError.

    Attributes:
        fit_model: whether the layers belong to the loaded model. Otherwise an evaluation would blame the model for this
            site's untrained layers.
    """

    def __init__(self, network: Network, store: LocalLayerStore | None) -> None:
        """``network`` must be newly built."""
        self._network = network
        self._store = store if network.local_names else None
        tensors = network.local_tensors()
        self._untrained = b"" if self._store is None else serialize_tensors(tensors)
        self._finite_names = [name for name, tensor in tensors.items() if is_finite(tensor)]
        self.fit_model = True

    @property
    def is_finite(self) -> bool:
        """Whether training has made no tensor NaN or infinite."""
        tensors = self._network.local_tensors()
        return all(is_finite(tensors[name]) for name in self._finite_names)

    def assign(self, model: bytes, *, is_first_round: bool = False) -> None:
        """Load the layers for a round's base model (``LocalLayerStore.assign``)."""
        if self._store is None:
            return
        description = read_description(model)
        origin = model_key(model, description.unfrozen) if description and description.unfrozen else ""
        self._restore(self._store.assign(model_key(model), origin))
        self.fit_model |= is_first_round and not self._store.has_initial_model  # the whole network is untrained
        if not self.fit_model:
            log.warning("this site has no trained local layers for this model, so it shares no metrics for it")

    def load(self, model: bytes) -> None:
        """Load the layers that belong to a model, or untrained ones, and leave the store unchanged."""
        if self._store is not None:
            self._restore(self._store.get(model_key(model)))

    def save(self) -> None:
        """Store the layers after a round's training."""
        if self._store is not None:
            self._store.save(serialize_tensors(self._network.local_tensors()))

    def _restore(self, content: bytes | None) -> None:
        stored, current = parse_tensors(content or self._untrained), self._network.local_tensors()
        if {name: each.shape for name, each in stored.items()} != {name: each.shape for name, each in current.items()}:
            raise OperatorError(
                "the local layers that this site has trained for this model don't match the task's network; use the "
                "task and the local_layers of the study that trained the model"
            )
        self._network.load_local_tensors(stored)
        self.fit_model = content is not None
