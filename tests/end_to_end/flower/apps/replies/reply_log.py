"""Logistic regression for both of Flower's APIs. The ServerApp writes the replies that it gets to ``replies.json``."""

import json
from pathlib import Path

import numpy as np
from flwr.app import ArrayRecord, Message, MetricRecord, RecordDict
from flwr.client import NumPyClient
from flwr.clientapp import ClientApp
from flwr.common import ndarrays_to_parameters
from flwr.server import ServerAppComponents, ServerConfig
from flwr.server.strategy import FedAvg as LegacyFedAvg
from flwr.serverapp import ServerApp
from flwr.serverapp.strategy import FedAvg

ROWS = (200, 400, 600, 1500)
ROUNDS = 2


class Client(NumPyClient):
    def __init__(self, context):
        self.case = context.run_config["case"]
        self.site = context.node_config["partition-id"]
        random = np.random.default_rng(self.site)
        self.x = random.normal(size=(ROWS[self.site], 3))
        self.y = self.x[:, 0] + self.site * random.normal(size=len(self.x)) > 0

    def fit(self, parameters, config):
        if self.case == "site-fails" and self.site == 2:
            raise ZeroDivisionError("there are no rows")
        [weights] = parameters
        gradient = self.x.T @ (1 / (1 + np.exp(-self.x @ weights)) - self.y) / len(self.y)
        return [weights - gradient], len(self.y), {"epsilon": 1.0 + self.site, "steps": 5 + self.site}

    def evaluate(self, parameters, config):
        if self.case in ("evaluation-fails", "site-fails") and self.site == 2:
            raise ZeroDivisionError("the validation set has only one class")
        scores = self.x @ parameters[0]
        is_right = (scores > 0) == self.y
        loss = float(np.mean(np.logaddexp(0, scores) - self.y * scores))
        count = len(self.y) // 128 + 1 if self.case == "batches" else len(self.y)
        return loss, count, {"accuracy": float(is_right.mean()), "errors": int((~is_right).sum())}


def client(message, context):
    if context.run_config["api"] == "numpy":
        return ClientApp(lambda context: Client(context).to_client())(message, context)

    parameters = message.content["arrays"].to_numpy_ndarrays()
    if message.metadata.message_type == "train":
        arrays, count, metrics = Client(context).fit(parameters, {})
        records = {"arrays": ArrayRecord(arrays)}
    else:
        loss, count, metrics = Client(context).evaluate(parameters, {})
        metrics["loss"] = loss
        records = {}
    records["metrics"] = MetricRecord({"num-examples": count, **metrics})
    return Message(RecordDict(records), reply_to=message)


def server(grid, context):
    log = {"train": [], "evaluate": []}

    def record(step, replies):
        log[step].append(replies)
        Path("replies.json").write_text(json.dumps(log))
        if context.run_config["case"] == "needs-numbers" and step == "train":
            print([int(each["steps"]) for each in replies])

    class Logging(FedAvg):
        def aggregate_train(self, server_round, replies):
            record("train", by_node(replies))
            return super().aggregate_train(server_round, replies)

        def aggregate_evaluate(self, server_round, replies):
            record("evaluate", by_node(replies))
            return super().aggregate_evaluate(server_round, replies)

    class LegacyLogging(LegacyFedAvg):
        def aggregate_fit(self, server_round, results, failures):
            record("train", legacy_by_node(results, failures))
            return super().aggregate_fit(server_round, results, failures)

        def aggregate_evaluate(self, server_round, results, failures):
            record("evaluate", legacy_by_node(results, failures))
            return super().aggregate_evaluate(server_round, results, failures)

    weights = np.zeros(3)
    if context.run_config["case"] == "site-fails":
        # The nodes would not repeat the first sum of another case without that site.
        weights += 0.1

    if context.run_config["api"] == "message":
        Logging().start(grid, ArrayRecord([weights]), ROUNDS)
        return

    initial = ndarrays_to_parameters([weights])
    strategy = LegacyLogging(min_available_clients=4, min_fit_clients=4, initial_parameters=initial)
    components = ServerAppComponents(strategy=strategy, config=ServerConfig(num_rounds=ROUNDS))
    ServerApp(server_fn=lambda _: components)(grid, context)


def by_node(replies):
    ordered = sorted(replies, key=lambda reply: reply.metadata.src_node_id)
    return [{"error": 1} if reply.has_error() else dict(reply.content["metrics"]) for reply in ordered]


def legacy_by_node(results, failures):
    replies = []
    for _, result in sorted(results, key=lambda pair: pair[0].node_id):
        reply = {"num-examples": result.num_examples, **result.metrics}
        if hasattr(result, "loss"):
            reply["loss"] = result.loss
        replies.append(reply)
    return replies + [{"error": 1}] * len(failures)
