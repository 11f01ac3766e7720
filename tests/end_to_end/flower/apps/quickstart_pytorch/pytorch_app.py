"""PyTorch with the Message API: BatchNorm, central evaluation, and a dataset that is loaded by its name on the hub."""

import json
from pathlib import Path

import torch
from flwr.app import ArrayRecord, ConfigRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import ServerApp
from flwr.serverapp.strategy import FedAvg
from flwr_datasets import FederatedDataset
from flwr_datasets.partitioner import LinearPartitioner
from torch import nn
from torch.utils.data import DataLoader

DATASET = "example/digits"

client = ClientApp()
server = ServerApp()


def network(arrays=None):
    model = nn.Sequential(nn.Conv2d(1, 4, 3), nn.BatchNorm2d(4), nn.ReLU(), nn.Flatten(), nn.Linear(144, 10))
    if arrays is not None:
        model.load_state_dict(arrays.to_torch_state_dict())
    return model


def load_partition(node_config):
    partitioner = LinearPartitioner(node_config["num-partitions"])
    dataset = FederatedDataset(dataset=DATASET, partitioners={"train": partitioner})
    partition = dataset.load_partition(node_config["partition-id"])
    return partition.train_test_split(test_size=0.2, seed=42).with_format("torch")


def images(batch):
    return batch["pixels"].view(-1, 1, 8, 8) / 16


@torch.no_grad()
def test(model, rows):
    model.eval()
    batch = rows[:]
    logits = model(images(batch))
    loss = nn.functional.cross_entropy(logits, batch["label"])
    correct = logits.argmax(1) == batch["label"]
    return {"eval_loss": loss.item(), "eval_acc": correct.float().mean().item()}


@client.train()
def train(message, context):
    config = message.content["config"]
    model = network(message.content["arrays"])
    rows = load_partition(context.node_config)["train"]

    torch.manual_seed(config["server-round"])
    optimizer = torch.optim.SGD(model.parameters(), config["lr"], momentum=0.9)
    for batch in DataLoader(rows, batch_size=32, shuffle=True):
        optimizer.zero_grad()
        loss = nn.functional.cross_entropy(model(images(batch)), batch["label"])
        loss.backward()
        optimizer.step()

    metrics = MetricRecord({"train_loss": loss.item(), "num-examples": len(rows)})
    return Message(RecordDict({"arrays": ArrayRecord(model.state_dict()), "metrics": metrics}), reply_to=message)


@client.evaluate()
def evaluate(message, context):
    rows = load_partition(context.node_config)["test"]
    results = test(network(message.content["arrays"]), rows)
    metrics = MetricRecord({**results, "num-examples": len(rows)})
    return Message(RecordDict({"metrics": metrics}), reply_to=message)


def evaluate_centrally(_, arrays):
    rows = FederatedDataset(dataset=DATASET, partitioners={"train": 1}).load_split("test")
    return MetricRecord(test(network(arrays), rows.with_format("torch")))


@server.main()
def main(grid, context):
    torch.manual_seed(0)
    result = FedAvg(min_train_nodes=4, min_available_nodes=4).start(
        grid=grid,
        initial_arrays=ArrayRecord(network().state_dict()),
        train_config=ConfigRecord({"lr": context.run_config["learning-rate"]}),
        num_rounds=context.run_config["num-server-rounds"],
        evaluate_fn=evaluate_centrally,
    )

    metrics = {
        "train": result.train_metrics_clientapp,
        "evaluate": result.evaluate_metrics_clientapp,
        "central": result.evaluate_metrics_serverapp,
    }
    Path("metrics.json").write_text(json.dumps(metrics, default=dict))
