"""Estimates the mean of the sites' vectors. It does not evaluate, because each message costs a process."""

from pathlib import Path

import numpy as np
from flwr.app import ArrayRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import ServerApp
from flwr.serverapp.strategy import FedAvg

client = ClientApp()
server = ServerApp()


@client.train()
def train(message, context):
    site = int(Path(context.node_config["data-path"]).stem)
    (weights,) = message.content["arrays"].to_numpy_ndarrays()
    target = np.random.default_rng(site).standard_normal(len(weights), np.float32)
    arrays = ArrayRecord([(weights + target) / 2])
    metrics = MetricRecord({"num-examples": 60 + 30 * site})
    return Message(RecordDict({"arrays": arrays, "metrics": metrics}), reply_to=message)


@server.main()
def main(grid, _context):
    FedAvg(fraction_evaluate=0.0).start(grid, ArrayRecord([np.zeros(4096, np.float32)]), num_rounds=2)
