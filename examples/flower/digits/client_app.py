"""The ClientApp."""

import torch
from flwr.app import ArrayRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp

from digits import task

app = ClientApp()


def received_model(message):
    model = task.network()
    model.load_state_dict(message.content["arrays"].to_torch_state_dict())
    return model


@app.train()
def train(message, context):
    model, config = received_model(message), message.content["config"]
    (images, labels), _ = task.read_partition(context.node_config)
    torch.manual_seed(config["server-round"])
    task.train(model, images, labels, context.run_config["local-epochs"], config["lr"])
    metrics = MetricRecord({"num-examples": len(labels)})
    return Message(RecordDict({"arrays": ArrayRecord(model.state_dict()), "metrics": metrics}), reply_to=message)


@app.evaluate()
def evaluate(message, context):
    _, (images, labels) = task.read_partition(context.node_config)
    metrics = MetricRecord({**task.evaluate(received_model(message), images, labels), "num-examples": len(labels)})
    return Message(RecordDict({"metrics": metrics}), reply_to=message)
