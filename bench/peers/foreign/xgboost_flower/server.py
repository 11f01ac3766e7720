"""FedXgbBagging with early stopping. The arguments are ``ADDRESS SITES MAX_ROUNDS PATIENCE``."""

import json
import math
import sys
import time
from pathlib import Path

from flwr.common import Parameters
from flwr.server import ServerConfig, start_server
from flwr.server.strategy import FedXgbBagging


class EarlyStoppingBagging(FedXgbBagging):
    """Trains and evaluates at all sites in every round, until the validation loss no longer improves."""

    def __init__(self, sites: int, patience: int) -> None:
        super().__init__(
            min_fit_clients=sites,
            min_evaluate_clients=sites,
            min_available_clients=sites,
            initial_parameters=Parameters([], ""),
        )
        self._sites = sites
        self._patience = patience
        self._started_at = 0.0
        self._trained_s = 0.0
        self._best_loss = math.inf
        self._best_round = 0
        self.best_model = b""
        self.report = {"rounds": 0}

    @property
    def _has_stopped(self) -> bool:
        return self.report["rounds"] - self._best_round >= self._patience

    def configure_fit(self, server_round, parameters, client_manager):
        """Start the clock once all sites are connected. Flower skips a round without instructions."""
        if self._has_stopped:
            return []
        instructions = super().configure_fit(server_round, parameters, client_manager)
        if server_round == 1:
            self._started_at = time.monotonic()
        return instructions

    def aggregate_fit(self, server_round, results, failures):
        self._require_all_sites(results, failures)
        aggregated = super().aggregate_fit(server_round, results, failures)
        self._trained_s = time.monotonic() - self._started_at
        return aggregated

    def configure_evaluate(self, server_round, parameters, client_manager):
        if self._has_stopped:
            return []
        return super().configure_evaluate(server_round, parameters, client_manager)

    def aggregate_evaluate(self, server_round, results, failures):
        """Keep the model with the lowest loss on all validation rows."""
        self._require_all_sites(results, failures)
        rows = sum(result.num_examples for _, result in results)
        loss = sum(result.loss * result.num_examples for _, result in results) / rows
        if loss < self._best_loss:
            self._best_loss = loss
            self._best_round = server_round
            self.best_model = self.global_model
            self.report["best_s"] = self._trained_s
        self.report["rounds"] = server_round
        self.report["seconds"] = time.monotonic() - self._started_at
        return loss, {}

    def _require_all_sites(self, results, failures) -> None:
        if len(results) != self._sites:
            raise RuntimeError(f"a round lacks a site: {failures}")


def main() -> None:
    """Run the study, and write its best model and its times."""
    sites, max_rounds, patience = map(int, sys.argv[2:])
    strategy = EarlyStoppingBagging(sites, patience)
    start_server(server_address=sys.argv[1], config=ServerConfig(num_rounds=max_rounds), strategy=strategy)
    Path("best.json").write_bytes(strategy.best_model)
    Path("report.json").write_text(json.dumps(strategy.report))


if __name__ == "__main__":
    main()
