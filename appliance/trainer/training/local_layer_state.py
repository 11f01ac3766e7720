"""Keeps a network's local layers in step with the global model that it holds."""

import logging

from appliance.aggregation.model_description import read_description
from appliance.common.errors import OperatorError
from appliance.trainer.training.checkpoint import parse_tensors, serialize_tensors
from appliance.trainer.training.local_layer_store import LocalLayerStore, model_key
from appliance.trainer.training.shared_tensors import ModelHolder, is_finite

log = logging.getLogger(__name__)


class LocalLayerState:
    """Moves local layers between a network and a store. Methods raise StateError.

    Nothing is moved if the network has no local layers, or if there is no store.

    Attributes:
        belong_to_model: whether the layers belong to the loaded model. Otherwise an evaluation would blame the model
            for this site's untrained layers.
    """

    def __init__(self, network: ModelHolder, store: LocalLayerStore | None) -> None:
        """``network`` must be newly built."""
        self._network = network
        self._store = store if network.local_names else None
        tensors = network.local_tensors()
        self._untrained = b"" if self._store is None else serialize_tensors(tensors)
        self._finite_names = [name for name, tensor in tensors.items() if is_finite(tensor)]
        self.belong_to_model = True

    @property
    def is_finite(self) -> bool:
        """Whether training has made no tensor NaN or infinite."""
        tensors = self._network.local_tensors()
        return all(is_finite(tensors[name]) for name in self._finite_names)

    def assign(self, model: bytes, *, is_first_round: bool = False) -> None:
        """Load the layers for a round's base model (``LocalLayerStore.assign``)."""
        if self._store is None:
            return

        origin = ""
        description = read_description(model)
        if description and description.unfrozen:
            origin = model_key(model, without=description.unfrozen)
        self._restore(self._store.assign(model_key(model), origin))

        if is_first_round and not self._store.has_initial_model:
            self.belong_to_model = True  # the whole network is untrained
        if not self.belong_to_model:
            log.warning("this site has no trained local layers for this model, so it shares no metrics for it")

    def load(self, model: bytes) -> None:
        """Load the layers that belong to a model, or untrained ones, and leave the store unchanged."""
        if self._store is not None:
            layers = self._store.get(model_key(model))
            self._restore(layers)

    def save(self) -> None:
        """Store the layers after a round's training."""
        if self._store is not None:
            layers = serialize_tensors(self._network.local_tensors())
            self._store.save(layers)

    def _restore(self, content: bytes | None) -> None:
        """Load serialized layers into the network; for None, the untrained layers. Raises OperatorError."""
        stored = parse_tensors(content or self._untrained)
        current_shapes = {name: tensor.shape for name, tensor in self._network.local_tensors().items()}
        stored_shapes = {name: tensor.shape for name, tensor in stored.items()}
        if stored_shapes != current_shapes:
            raise OperatorError(
                "the local layers that this site has trained for this model don't match the task's network",
                remedy="use the task and the local_layers of the study that trained the model",
            )

        self._network.load_local_tensors(stored)
        self.belong_to_model = content is not None
