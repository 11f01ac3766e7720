"""A linear regression in NumPy, which fails under any release of Flower but the one in its run config."""

import json
from pathlib import Path

import flwr
import numpy as np
from flwr.app import ArrayRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import ServerApp
from flwr.serverapp.strategy import FedAvg

client = ClientApp()
server = ServerApp()


def require_release(context):
    if flwr.__version__ != context.run_config["release"]:
        raise RuntimeError(f"this is Flower {flwr.__version__}, not {context.run_config['release']}")


def residuals(message, context):
    """Return a site's features, the model, and its residuals."""
    require_release(context)
    site = context.node_config["partition-id"]
    features = np.random.default_rng(site).normal(size=(20 * (site + 1), 3))
    (model,) = message.content["arrays"].to_numpy_ndarrays()
    return features, model, features @ (model - [1, -1, site / 4])


@client.train()
def train(message, context):
    features, model, errors = residuals(message, context)
    arrays = ArrayRecord([model - 0.05 * features.T @ errors / len(errors)])
    metrics = MetricRecord({"num-examples": len(errors)})
    return Message(RecordDict({"arrays": arrays, "metrics": metrics}), reply_to=message)


@client.evaluate()
def evaluate(message, context):
    _, _, errors = residuals(message, context)
    metrics = MetricRecord({"loss": float(np.mean(errors**2)), "num-examples": len(errors)})
    return Message(RecordDict({"metrics": metrics}), reply_to=message)


@server.main()
def main(grid, context):
    require_release(context)
    sites = context.run_config["sites"]
    result = FedAvg(min_train_nodes=sites, min_available_nodes=sites).start(
        grid=grid, initial_arrays=ArrayRecord([np.zeros(3)]), num_rounds=context.run_config["num-server-rounds"]
    )
    Path("metrics.json").write_text(json.dumps({"evaluate": result.evaluate_metrics_clientapp}, default=dict))
