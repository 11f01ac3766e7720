"""A node of the p2pfl library. Arguments: index, first port, rounds. Node 0 starts training and reports its models."""

import copy
import sys
import time
from typing import Any

import numpy as np
from datasets import Dataset, DatasetDict
from p2pfl.learning.aggregators.fedavg import FedAvg
from p2pfl.learning.dataset.p2pfl_dataset import P2PFLDataset
from p2pfl.learning.frameworks import Framework
from p2pfl.learning.frameworks.learner import Learner
from p2pfl.learning.frameworks.p2pfl_model import P2PFLModel
from p2pfl.node import Node
from p2pfl.utils.utils import set_standalone_settings, wait_convergence

from bench.peers.foreign.task import SHARDS, Task, Weights, now, report_model


class Model(P2PFLModel):
    """A p2pfl model whose ``model`` attribute is a list of NumPy arrays."""

    def get_parameters(self) -> Weights:
        """Return the arrays."""
        return list(self.model)

    def set_parameters(self, params: Weights | bytes) -> None:
        """Replace the arrays."""
        if isinstance(params, bytes):
            params, info = self.decode_parameters(params)
            self.additional_info.update(info)
        self.model = [np.asarray(array) for array in params]

    def build_copy(self, **kwargs: Any) -> "Model":
        """Return a copy, constructed with ``kwargs``."""
        return Model(copy.copy(self.model), **kwargs)

    def get_framework(self) -> str:
        """Return the most similar framework that p2pfl knows."""
        return str(Framework.PYTORCH.value)


class PlainLearner(Learner):
    """Trains with the shared PyTorch loop instead of Lightning, and leaves evaluation to ``ReportingFedAvg``."""

    def __init__(self, task: Task) -> None:
        super().__init__()
        self._task = task
        self._round = 0

    def fit(self) -> Model:
        """Train for an epoch."""
        self._round += 1
        model = self.get_model()
        model.set_parameters(self._task.train(model.get_parameters(), self._round))
        model.set_contribution([self.addr], self._task.samples)
        return model  # type: ignore[no-any-return]

    def interrupt_fit(self) -> None:
        """Do nothing: an epoch is short."""

    def evaluate(self) -> dict[str, float]:
        """Return no metrics, so that evaluation doesn't delay the round."""
        return {}

    def get_framework(self) -> str:
        """Return the most similar framework that p2pfl knows."""
        return str(Framework.PYTORCH.value)


class ReportingFedAvg(FedAvg):
    """FedAvg that evaluates and reports each aggregated model."""

    def __init__(self, task: Task) -> None:
        super().__init__()
        self._task = task
        self._round = 0

    def wait_and_get_aggregation(self, *args: Any, **kwargs: Any) -> Any:
        """Return the round's aggregated model."""
        model = super().wait_and_get_aggregation(*args, **kwargs)
        at = now()
        self._round += 1
        report_model(self._round, at, self._task.accuracy(model.get_parameters()))
        return model


def main() -> None:
    """Run the node until it is killed."""
    index, first_port, rounds = (int(argument) for argument in sys.argv[1:])
    set_standalone_settings()
    is_initiator = index == 0
    task = Task(index, evaluates=is_initiator)
    placeholder = Dataset.from_dict({"image": [0], "label": [0]})
    node = Node(
        Model(task.weights()),
        P2PFLDataset(DatasetDict({"train": placeholder, "test": placeholder})),
        addr=f"127.0.0.1:{first_port + index}",
        learner=PlainLearner(task),
        aggregator=ReportingFedAvg(task) if is_initiator else FedAvg(),
    )
    node.start()
    for other in range(index):
        while not node.connect(f"127.0.0.1:{first_port + other}"):
            time.sleep(0.5)
    if is_initiator:
        wait_convergence([node], SHARDS - 1, only_direct=True, wait=120)
        report_model(0, now(), task.accuracy(task.weights()))
        node.set_start_learning(rounds=rounds, epochs=1, trainset_size=SHARDS)
    while True:
        time.sleep(3600.0)


if __name__ == "__main__":
    main()
