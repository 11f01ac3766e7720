"""Linear regression in NumPy. It relies on the order of 12 arrays, float64, an integer scalar and ``context.state``."""

import os
import signal
from pathlib import Path

import numpy as np
from flwr.app import ArrayRecord, ConfigRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp

ROWS, FEATURES = (47, 65, 95, 130), 11

app = ClientApp()


def read(message, context):
    site = context.node_config["partition-id"]
    random = np.random.default_rng(site)
    x = random.normal(size=(ROWS[site], FEATURES))
    *weights, version = message.content["arrays"].to_numpy_ndarrays()
    return x, x @ (np.linspace(-1, 1, FEATURES) + 0.3 * random.normal(size=FEATURES)), np.concatenate(weights), version


def crash_once(context):
    """Die in the second round, after changing the state, if the site's ``crash`` names a file that does not exist."""
    if (marker := context.node_config.get("crash")) and context.state["steps"]["n"] == 2 and not Path(marker).exists():
        Path(marker).touch()
        os.kill(os.getpid(), signal.SIGKILL)


@app.train()
def train(message, context):
    x, y, weights, version = read(message, context)
    velocity = x.T @ (x @ weights - y) / len(y)
    if "velocity" in context.state:
        velocity += 0.5 * context.state["velocity"].to_numpy_ndarrays()[0]
    context.state["velocity"] = ArrayRecord([velocity])
    context.state["steps"] = MetricRecord({"n": context.state.get("steps", {"n": 0})["n"] + 1})
    crash_once(context)
    arrays = ArrayRecord([*np.split(weights - message.content["config"]["lr"] * velocity, FEATURES), version])
    metrics = MetricRecord({"num-examples": len(y), "batches": len(y) // 16, "train_loss": 1.0})
    flags = ConfigRecord({"usable": True, "host": f"secret-{len(y)}"})
    return Message(RecordDict({"arrays": arrays, "metrics": metrics, "flags": flags}), reply_to=message)


@app.evaluate()
def evaluate(message, context):
    x, y, weights, _ = read(message, context)
    metrics = {"num-examples": len(y), "batches": len(y) // 16, "loss": float(np.mean((x @ weights - y) ** 2))}
    return Message(RecordDict({"metrics": MetricRecord(metrics)}), reply_to=message)
