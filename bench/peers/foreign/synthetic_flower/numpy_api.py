"""The client and the strategy for Flower's older NumPy API, which SecAgg+ and ``start_server`` need."""

from typing import Any

from flwr.client import NumPyClient
from flwr.common import NDArrays, ndarrays_to_parameters
from flwr.server.strategy import FedAvg

from bench.peers.foreign.synthetic_flower.run import MEGABYTES, SITES, report_model
from bench.peers.foreign.synthetic_model import SAMPLES, add_noise, initial_weights


class Client(NumPyClient):
    """Trains nothing."""

    def fit(self, parameters: NDArrays, _: object) -> tuple[NDArrays, int, dict[str, float]]:
        """Return the model with a small change."""
        return add_noise(parameters), SAMPLES, {}


class ReportingFedAvg(FedAvg):
    """FedAvg over all sites. It reports each global model to the benchmark."""

    def __init__(self) -> None:
        super().__init__(
            fraction_evaluate=0.0,
            min_fit_clients=SITES,
            min_available_clients=SITES,
            initial_parameters=ndarrays_to_parameters(initial_weights(MEGABYTES)),
        )
        report_model(0)

    def aggregate_fit(self, server_round: int, results: list[Any], failures: list[Any]) -> Any:
        """Aggregate one round."""
        aggregate = super().aggregate_fit(server_round, results, failures)
        report_model(len(results))
        return aggregate
