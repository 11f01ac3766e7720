"""A network on the heart disease data, whose sites first agree on a scaler. Its tables are in bench/hospitals."""

import argparse
import csv
import os
from pathlib import Path

import torch
from torch import nn

from p2pfl_node import federate, federated_sum

COLUMNS = ["age", "trestbps", "chol", "thalach", "oldpeak", "sex", "cp", "fbs", "restecg", "exang"]


class Network(nn.Module):
    """It takes unscaled rows with NaN for missing values. Its buffers bring the scaler into the export."""

    def __init__(self, mean, std):
        super().__init__()
        self.register_buffer("mean", mean.float())
        self.register_buffer("std", std.float())
        self.layers = nn.Sequential(nn.Linear(len(COLUMNS), 16), nn.ReLU(), nn.Linear(16, 2))

    def forward(self, rows):
        scaled = (rows.float() - self.mean) / self.std
        return self.layers(scaled.nan_to_num())


def read(path):
    with path.open(newline="", encoding="utf-8-sig") as file:
        records = list(csv.DictReader(file))
    rows = [[float(record[column] or "nan") for column in COLUMNS] for record in records]
    labels = [record["label"] == "yes" for record in records]
    return torch.tensor(rows, dtype=torch.float64), torch.tensor(labels).long()


def fit_scaler(x):
    totals = federated_sum(count=x.isfinite().sum(0), total=x.nansum(0))
    count = totals["count"].clamp(min=1)
    mean = totals["total"] / count
    squares = federated_sum(squares=(x - mean).square().nansum(0))["squares"]
    std = (squares / count).sqrt()
    std[std == 0] = 1

    # With all digits, the exports of two studies would reveal a row that only one of them had.
    step = 10 ** (std.log10().floor() - 1)
    return (mean / step).round() * step, (std / step).round() * step


def main():
    parser = argparse.ArgumentParser()
    parser.add_argument("--data", type=Path, default=os.environ.get("P2PFL_DATA"))
    parser.add_argument("--epochs", type=int, default=10)
    parser.add_argument("--lr", type=float, default=0.05)
    args = parser.parse_args()

    torch.manual_seed(0)
    rows, labels = read(args.data)
    is_validation = torch.arange(len(rows)) % 3 == 0
    x, y = rows[~is_validation], labels[~is_validation]
    val_x, val_y = rows[is_validation], labels[is_validation]

    model = Network(*fit_scaler(x))
    optimizer = torch.optim.SGD(model.parameters(), lr=args.lr, momentum=0.9)

    def evaluate():
        return {"logits": model(val_x), "targets": val_y}

    sizes = {"train_samples": len(x), "val_samples": len(val_x)}
    for _epoch in federate(model, evaluate, **sizes, keep=[optimizer], epochs=args.epochs):
        for batch in torch.randperm(len(x)).split(32):
            optimizer.zero_grad()
            nn.functional.cross_entropy(model(x[batch]), y[batch]).backward()
            optimizer.step()


if __name__ == "__main__":
    main()
