"""scikit-learn with ``NumPyClient``: a mod, ``context.state``, a nested config, a percentage, and no initial model."""

import numpy as np
from flwr.app import MetricRecord
from flwr.client import NumPyClient
from flwr.clientapp import ClientApp
from flwr.server import ServerAppComponents, ServerConfig
from flwr.server.strategy import FedAvg
from flwr.serverapp import ServerApp
from sklearn.datasets import load_breast_cancer
from sklearn.linear_model import SGDClassifier
from sklearn.metrics import log_loss


class Client(NumPyClient):
    def __init__(self, context):
        x, y = load_breast_cancer(return_X_y=True)
        site = context.node_config["partition-id"]
        rows = slice(*(0, 80, 200, 360, 569)[site : site + 2])
        self.x, self.y = ((x - x.mean(0)) / x.std(0))[rows], y[rows]
        # The mod counts evaluations too, so a missing or repeated message changes the result.
        self.rate = context.run_config["sgd.rate"] / context.state["seen"]["messages"]

    def get_parameters(self, config):
        return [np.full((1, 30), 0.01), np.zeros(1)]

    def model(self, parameters):
        model = SGDClassifier("log_loss", learning_rate="constant", eta0=self.rate, shuffle=False)
        model.classes_, (model.coef_, model.intercept_) = np.arange(2), (each.copy() for each in parameters)
        return model

    def fit(self, parameters, config):
        model = self.model(parameters)
        for _ in range(config["epochs"]):
            model.partial_fit(self.x, self.y)
        return [model.coef_, model.intercept_], len(self.y), {}

    def evaluate(self, parameters, config):
        model = self.model(parameters)
        loss = log_loss(self.y, model.predict_proba(self.x))
        return float(loss), len(self.y), {"accuracy": 100 * float(model.score(self.x, self.y))}


def counting_mod(message, context, call_next):
    seen = context.state.get("seen", {"messages": 0})["messages"]
    context.state["seen"] = MetricRecord({"messages": seen + 1})
    reply = call_next(message, context)
    if message.metadata.message_type == "get_parameters":  # Flower asks a random site
        del context.state["seen"]
    return reply


def server_fn(context):
    strategy = FedAvg(min_available_clients=4, min_fit_clients=4, on_fit_config_fn=lambda number: {"epochs": number})
    return ServerAppComponents(strategy=strategy, config=ServerConfig(num_rounds=context.run_config["rounds"]))


client = ClientApp(lambda context: Client(context).to_client(), mods=[counting_mod])
server = ServerApp(server_fn=server_fn)
