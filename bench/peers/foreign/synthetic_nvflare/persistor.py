"""The server's storage. NVFlare's own for NumPy holds one array, but the model has layers."""

from pathlib import Path

import numpy as np
from nvflare.apis.fl_context import FLContext
from nvflare.app_common.abstract.model import ModelLearnable, make_model_learnable
from nvflare.app_common.abstract.model_persistor import ModelPersistor

from bench.peers.foreign.synthetic_flower.run import MEGABYTES, report_model
from bench.peers.foreign.synthetic_model import initial_weights


class ReportingPersistor(ModelPersistor):
    """Writes each global model to the disk, as NVFlare's persistors do, and reports it to the benchmark."""

    def load_model(self, _: FLContext) -> ModelLearnable:
        """Return the initial model."""
        weights = {f"w{index}": layer for index, layer in enumerate(initial_weights(MEGABYTES))}
        report_model(0)
        return make_model_learnable(weights, {})

    def save_model(self, model: ModelLearnable, _: FLContext) -> None:
        """Overwrite the previous model."""
        with Path("model.npy").open("wb") as file:
            for layer in model["weights"].values():
                np.save(file, layer)
        report_model(model["meta"]["nr_aggregated"])
