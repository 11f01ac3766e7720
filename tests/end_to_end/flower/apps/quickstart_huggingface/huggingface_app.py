"""Transformers with the Message API: a model and a dataset by name, and an evaluation reply that has the model too."""

# ruff: noqa: E402 - torchvision must be hidden before the imports

import json
import sys
from pathlib import Path

sys.modules["torchvision"] = None  # transformers would import it, which can fail with a CPU-only PyTorch

import torch
from flwr.app import ArrayRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import ServerApp
from flwr.serverapp.strategy import FedAvg
from flwr_datasets import FederatedDataset
from flwr_datasets.partitioner import LinearPartitioner
from torch.utils.data import DataLoader
from transformers import AutoModelForSequenceClassification

client = ClientApp()
server = ServerApp()


def load_model(context, arrays=None):
    model = AutoModelForSequenceClassification.from_pretrained(context.run_config["model-name"], num_labels=2)
    if arrays is not None:
        model.load_state_dict(arrays.to_torch_state_dict())
    return model


def load_partition(node_config):
    partitioner = LinearPartitioner(node_config["num-partitions"])
    dataset = FederatedDataset(dataset="example/reviews", partitioners={"train": partitioner})
    partition = dataset.load_partition(node_config["partition-id"])
    partition = partition.rename_column("label", "labels")
    return partition.train_test_split(test_size=0.3, seed=42).with_format("torch")


def reply(message, model, metrics):
    content = RecordDict({"arrays": ArrayRecord(model.state_dict()), "metrics": MetricRecord(metrics)})
    return Message(content, reply_to=message)


@client.train()
def train(message, context):
    model = load_model(context, message.content["arrays"])
    rows = load_partition(context.node_config)["train"]

    torch.manual_seed(message.content["config"]["server-round"])
    model.train()
    optimizer = torch.optim.AdamW(model.parameters(), lr=5e-3)
    for batch in DataLoader(rows, batch_size=16, shuffle=True):
        optimizer.zero_grad()
        model(**batch).loss.backward()
        optimizer.step()
    return reply(message, model, {"num-examples": len(rows)})


@client.evaluate()
def evaluate(message, context):
    model = load_model(context, message.content["arrays"]).eval()
    rows = load_partition(context.node_config)["test"]

    batch = rows[:]
    with torch.no_grad():
        output = model(**batch)
    correct = output.logits.argmax(1) == batch["labels"]
    metrics = {"loss": output.loss.item(), "accuracy": correct.float().mean().item(), "num-examples": len(rows)}
    return reply(message, model, metrics)


@server.main()
def main(grid, context):
    torch.manual_seed(0)  # the pretrained model has no classifier
    result = FedAvg(min_train_nodes=4, min_available_nodes=4).start(
        grid=grid,
        initial_arrays=ArrayRecord(load_model(context).state_dict()),
        num_rounds=context.run_config["num-server-rounds"],
    )
    Path("metrics.json").write_text(json.dumps({"evaluate": result.evaluate_metrics_clientapp}, default=dict))
