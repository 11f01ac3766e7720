"""A site that adds one tree in each round. The arguments are ``ADDRESS ROWS LEARNING_RATE``."""

import sys

import numpy as np
import xgboost
from flwr.client import Client, start_client
from flwr.common import Code, EvaluateIns, EvaluateRes, FitIns, FitRes, Parameters, Status

SETTINGS = {
    "objective": "binary:logistic",
    "max_depth": 8,
    "num_parallel_tree": 1,
    "subsample": 1,
    "tree_method": "hist",
    "nthread": 1,
}
"""The settings of Flower's examples ``quickstart-xgboost`` and ``xgboost-comprehensive``, but with one thread."""
OK = Status(Code.OK, "")


class Site(Client):
    """Trains and evaluates on one site's rows."""

    def __init__(self, rows: str, learning_rate: float) -> None:
        with np.load(rows) as arrays:
            self._training = xgboost.DMatrix(arrays["training_features"], arrays["training_labels"])
            self._validation = xgboost.DMatrix(arrays["validation_features"], arrays["validation_labels"])
        self._settings = {**SETTINGS, "eta": learning_rate}

    def fit(self, ins: FitIns) -> FitRes:
        """Return only the new tree."""
        booster = xgboost.train(self._settings, self._training, 1, xgb_model=self._load(ins.parameters))
        trees = booster.num_boosted_rounds()
        new_tree = bytes(booster[trees - 1 : trees].save_raw("json"))
        return FitRes(OK, Parameters([new_tree], ""), self._training.num_row(), {})

    def evaluate(self, ins: EvaluateIns) -> EvaluateRes:
        """Return the log loss on the validation rows."""
        probabilities = self._load(ins.parameters).predict(self._validation)
        likelihoods = np.where(self._validation.get_label(), probabilities, 1 - probabilities)
        loss = float(-np.log(likelihoods.clip(1e-7)).mean())
        return EvaluateRes(OK, loss, self._validation.num_row(), {})

    def _load(self, parameters: Parameters) -> xgboost.Booster | None:
        if not parameters.tensors:
            return None
        return xgboost.Booster(self._settings, model_file=bytearray(parameters.tensors[0]))


if __name__ == "__main__":
    start_client(server_address=sys.argv[1], client=Site(sys.argv[2], float(sys.argv[3])), insecure=True)
