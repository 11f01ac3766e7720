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
"""A ``RecordDict`` as JSON: the type and the items of each record. An ``ArrayRecord`` has only its dtypes."""


class Message(TypedDict):
    """A message of the ServerApp. Its ``ArrayRecord`` is an index of ``Plan.dtypes``."""

    type: str
    group: str
    records: Records


class Plan(TypedDict):
    """
    Attributes:
        run_config: the values that override those of the app's ``pyproject.toml``.
        accepted: the config keys whose recorded values are used although they vary, and perhaps ``ALL_SITES``.
        sites: the number of nodes that the ServerApp sees.
        weight_key, count_key: the metrics that weight an update and an evaluation. Updates are equal without one.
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


def config_values(records: Records) -> dict[tuple[str, str], Any]:
    """Return all values but the arrays, by record and key."""
    configs = {name: items for name, (kind, items) in records.items() if kind != "ArrayRecord"}
    return {(name, key): value for name, items in configs.items() for key, value in items.items()}


def differing_keys(one: Message, other: Message) -> set[str]:
    """Return the config keys in which two messages differ."""
    left, right = ({**config_values(each["records"]), ("", "message type"): each["type"]} for each in (one, other))
    return {key for name, key in left | right if repr(left.get((name, key))) != repr(right.get((name, key)))}


def metric_items(records: Records) -> dict[tuple[str, str], Any]:
    """Return a reply's values. Those of a ``NumPyClient`` are in several records, beside its status."""
    return {(name, key): value for (name, key), value in config_values(records).items() if "res.status" not in name}


def scalar_metrics(records: Records) -> dict[str, float]:
    """Return a reply's numbers by key. That of a ``MetricRecord`` takes precedence."""
    items = sorted(metric_items(records).items(), key=lambda item: records[item[0][0]][0])
    return {key: value for (_, key), value in items if type(value) in (int, float)}
