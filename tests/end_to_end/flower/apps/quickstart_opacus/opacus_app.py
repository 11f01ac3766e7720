"""Opacus with ``NumPyClient``: rows at a relative path, an epsilon for each site, and the maximum over the sites."""

import functools
import json
from pathlib import Path

import numpy as np
import torch
from flwr.app import MetricRecord
from flwr.client import NumPyClient
from flwr.clientapp import ClientApp
from flwr.common import ndarrays_to_parameters
from flwr.server import ServerAppComponents, ServerConfig
from flwr.server.strategy import FedAvg
from flwr.serverapp import ServerApp
from opacus import PrivacyEngine
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

DELTA = 1e-5


def network(parameters=None):
    model = nn.Sequential(nn.Linear(64, 16), nn.Tanh(), nn.Linear(16, 10))
    if parameters is not None:
        model.load_state_dict(dict(zip(model.state_dict(), map(torch.tensor, parameters), strict=True)))
    return model


def weights(model):
    return [tensor.numpy() for tensor in model.state_dict().values()]


class Client(NumPyClient):
    def __init__(self, context):
        self.site = context.node_config["partition-id"]
        self.noise_multiplier = context.run_config["noise-multiplier"]
        self.state = context.state

        table = torch.tensor(np.loadtxt(f"data/site-{self.site}.csv", delimiter=",", dtype=np.float32))
        pixels, labels = table[:, :-1] / 16, table[:, -1].long()
        split = len(labels) // 5
        self.validation = pixels[:split], labels[:split]
        self.training = TensorDataset(pixels[split:], labels[split:])

    def fit(self, parameters, config):
        torch.manual_seed(10 * config["round"] + self.site)  # repeatable noise, which only a test may have
        model = network(parameters)
        engine = PrivacyEngine(accountant="rdp")
        private_model, optimizer, loader = engine.make_private(
            module=model,
            optimizer=torch.optim.SGD(model.parameters(), lr=0.5),
            data_loader=DataLoader(self.training, batch_size=32),
            noise_multiplier=self.noise_multiplier,
            max_grad_norm=1.0,
        )
        for pixels, labels in loader:
            optimizer.zero_grad()
            nn.functional.cross_entropy(private_model(pixels), labels).backward()
            optimizer.step()

        epsilon = float(engine.get_epsilon(DELTA))
        self.state["privacy"] = MetricRecord({"epsilon": epsilon})
        return weights(model), len(self.training), {"epsilon": epsilon}

    def evaluate(self, parameters, config):
        pixels, labels = self.validation
        with torch.no_grad():
            logits = network(parameters)(pixels)
        loss = nn.functional.cross_entropy(logits, labels)
        correct = logits.argmax(1) == labels
        epsilon = self.state.get("privacy", {"epsilon": 0.0})["epsilon"]
        return loss.item(), len(labels), {"accuracy": correct.float().mean().item(), "epsilon": epsilon}


def summarize(history, step, replies):
    summary = {"max_epsilon": max(metrics["epsilon"] for _, metrics in replies)}
    if step == "evaluate":
        summary["examples"] = sum(count for count, _ in replies)
        summary["min_accuracy"] = min(metrics["accuracy"] for _, metrics in replies)

    rounds = history.setdefault(step, {})
    rounds[len(rounds) + 1] = summary
    Path("metrics.json").write_text(json.dumps(history))
    return summary


def server_fn(context):
    torch.manual_seed(0)
    history = {}
    strategy = FedAvg(
        min_available_clients=4,
        min_fit_clients=4,
        initial_parameters=ndarrays_to_parameters(weights(network())),
        on_fit_config_fn=lambda number: {"round": number},
        fit_metrics_aggregation_fn=functools.partial(summarize, history, "train"),
        evaluate_metrics_aggregation_fn=functools.partial(summarize, history, "evaluate"),
    )
    config = ServerConfig(num_rounds=context.run_config["num-server-rounds"])
    return ServerAppComponents(strategy=strategy, config=config)


client = ClientApp(lambda context: Client(context).to_client())
server = ServerApp(server_fn=server_fn)
