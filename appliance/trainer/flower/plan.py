"""What a Flower app's ServerApp sends in each round. ``study new --flower`` records it in the study's bundle."""

import json
from pathlib import Path
from typing import Any, TypedDict

PLAN_FILE = "flower-plan.json"
FILE_WRITES = "file-writes"
"""The value of ``--accept`` that lets a recording change any file."""
ALL_SITES = "all-sites"
"""The value of ``--accept`` that replaces client sampling."""

Records = dict[str, tuple[str, Any]]
"""A ``RecordDict`` as JSON: the type's name and the items of each record. Arrays are usually left out."""


class Message(TypedDict):
    """A message of the ServerApp. In a plan, an index of ``Plan.dtypes`` replaces the items of its ``ArrayRecord``."""

    type: str
    group: str
    records: Records


class Plan(TypedDict):
    """The content of ``PLAN_FILE``.

    Attributes:
        run_config: the values that override those of the app's ``pyproject.toml``.
        accepted: the config keys whose recorded values are used although they vary, and perhaps ``ALL_SITES``.
        sites: the number of nodes that the ServerApp sees.
        weight_key, count_key: the metrics that weight an update and an evaluation; "" for equal weights.
        server_learning_rate, momentum: the ServerApp's step. FedAvg has 1 and 0.
        metrics: the study's name for each of the app's evaluation metrics.
        dtypes: the arrays' names in their order, with their dtypes. Flower's mean turns integers into floats.
        rounds: the ``train`` and ``evaluate`` messages of each round. Round 0 has at most an evaluation.
    """

    run_config: dict[str, Any]
    accepted: list[str]
    sites: int
    weight_key: str
    count_key: str
    server_learning_rate: float
    momentum: float
    metrics: dict[str, str]
    dtypes: list[dict[str, str]]
    rounds: list[dict[str, Message]]


def read_plan(code: Path) -> Plan:
    plan: Plan = json.loads((code / PLAN_FILE).read_bytes())
    return plan


def is_fedavg(plan: Plan) -> bool:
    """Return whether the ServerApp's next model is simply the mean of the updates."""
    return plan["server_learning_rate"] == 1 and plan["momentum"] == 0


def message_step(message: Message) -> str:
    """Return a message's type without its action: "train" for both "train" and "train.finetune"."""
    return message["type"].partition(".")[0]


def config_values(records: Records) -> dict[tuple[str, str], Any]:
    """Return all values but the arrays, by record and key."""
    values = {}
    for name, (kind, items) in records.items():
        if kind != "ArrayRecord":
            for key, value in items.items():
                values[name, key] = value
    return values


def differing_keys(one: Message, other: Message) -> set[str]:
    """Return the config keys in which two messages differ, and "message type" if their types differ."""
    left = _compared_values(one)
    right = _compared_values(other)

    keys = set()
    for name, key in left | right:
        left_value = left.get((name, key))
        right_value = right.get((name, key))
        if repr(left_value) != repr(right_value):  # as text, NaN equals NaN, and 1 differs from 1.0
            keys.add(key)
    return keys


def _compared_values(message: Message) -> dict[tuple[str, str], Any]:
    """Return a message's config values, with its type as a value that belongs to no record."""
    values = config_values(message["records"])
    values["", "message type"] = message["type"]
    return values


def metric_items(records: Records) -> dict[tuple[str, str], Any]:
    """Return a reply's values by record and key, without the status record of a ``NumPyClient``."""
    values = config_values(records)
    return {(name, key): value for (name, key), value in values.items() if "res.status" not in name}


def scalar_metrics(records: Records) -> dict[str, float]:
    """Return a reply's numbers by key. If several records have a key, a ``MetricRecord`` takes precedence."""

    def record_kind(location: tuple[str, str]) -> str:
        name, _ = location
        kind, _ = records[name]
        return kind

    values = metric_items(records)
    numbers = {}
    for name, key in sorted(values, key=record_kind):  # "MetricRecord" sorts after "ConfigRecord"
        value = values[name, key]
        if type(value) in (int, float):  # isinstance would accept a bool
            numbers[key] = value
    return numbers
