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
    model = received_model(message)
    config = message.content["config"]
    (images, labels), _ = task.read_partition(context.node_config)

    torch.manual_seed(config["server-round"])
    task.train(model, images, labels, epochs=context.run_config["local-epochs"], learning_rate=config["lr"])

    arrays = ArrayRecord(model.state_dict())
    metrics = MetricRecord({"num-examples": len(labels)})
    return Message(RecordDict({"arrays": arrays, "metrics": metrics}), reply_to=message)


@app.evaluate()
def evaluate(message, context):
    _, (images, labels) = task.read_partition(context.node_config)
    results = task.evaluate(received_model(message), images, labels)
    metrics = MetricRecord({**results, "num-examples": len(labels)})
    return Message(RecordDict({"metrics": metrics}), reply_to=message)
