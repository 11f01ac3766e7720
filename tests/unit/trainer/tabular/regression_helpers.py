"""What ``test_regression.py`` shares with other tests."""

import csv
from pathlib import Path
from typing import Any

import numpy as np

from appliance.protocol.settings import Data
from appliance.trainer.tabular.task import tabular
from appliance.trainer.task import Task

OPTIONS: dict[str, Any] = {"label": "cost", "numbers": ["age", "days"], "hidden": [16]}


def write(path: Path, rows: int = 1000, offset: float = 0.0, seed: int = 0) -> Path:
    """Write a table of patients with heavy-tailed costs."""
    random = np.random.default_rng(seed)
    age, days = random.uniform(20, 90, rows), random.poisson(5, rows)
    cost = offset + 10 * days + np.exp(age / 13 + random.normal(0, 0.8, rows))
    np.savetxt(path, np.column_stack([age, days, cost]), fmt="%.2f", delimiter=",", header="age,days,cost", comments="")
    return path


def make(path: Path, data: dict[str, Any] | None = None, **options: object) -> Task:
    return tabular(Data("table", path, **(data or {})), OPTIONS | options, path.parent)


def columns(path: Path, *names: str) -> list[np.ndarray]:
    rows = list(csv.DictReader(path.read_text().splitlines()))
    return [np.array([float(row[name]) for row in rows]) for name in names]
