"""What a Flower app's ServerApp sends in each round: the recordings of its runs, and the plan derived from them.

``study new --flower`` stores the plan in the study's bundle. Both cross between the app's interpreter and ours as JSON.
"""

import json
import re
from collections.abc import Collection
from pathlib import Path
from typing import Any, NamedTuple, NotRequired, Required, TypedDict

_RENAMED_METRIC = re.compile(r"(?:(?:eval|val|valid|validation|test) )?(f1|auroc)(?: epoch)?")
"""The names that a node shortens to that of a built-in metric."""
PLAN_FILE = "flower-plan.json"
FAILED_ATTEMPT_FILE = "failed-attempt.json"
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


class RealReply(TypedDict):
    """A reply of this site's ClientApp, whose structure the synthetic replies copy.

    Attributes:
        records: the reply without its arrays.
        dtypes: the dtype of each array in the reply; for an evaluation, in the message.
        changed: the names of the arrays that training has changed.
        has_dropped_arrays: whether the reply is to an evaluation, and had arrays.
    """

    records: Records
    dtypes: dict[str, str]
    changed: list[str]
    has_dropped_arrays: bool


class RecordedRound(TypedDict, total=False):
    """One round of a recording. Each model is a vector of sampled values (``recording.sample``).

    Round 0 does not train, so it has no ``base``, ``train``, ``means`` or ``magnitude``.

    Attributes:
        base: the model that the round trains from.
        results: the models that the ServerApp has sent or aggregated after the round's training.
        train, evaluate: the message that the first site received in that step, if the round has the step.
        recipients: the number of sites that received a message, by step.
        means: the mean of the updates, by the metric that weights it; "" stands for equal weights.
        magnitude: for each sampled value, its largest absolute value in any update.
    """

    base: list[float]
    results: Required[list[list[float]]]
    train: Message
    evaluate: Message
    recipients: dict[str, int]
    means: dict[str, list[float]]
    magnitude: list[float]


class AppFacts(TypedDict):
    """What a recording shows about the app as a whole.

    Attributes:
        dtypes: becomes ``Plan.dtypes``.
        strategies: the class names of the strategies in use, each followed by the names of its base classes.
        min_sites: the largest minimum number of training nodes that a strategy has; 0 if unknown.
        by_site: the config keys whose values differ between the sites.
        is_initialized_by_client: present if the ServerApp asks a ClientApp for the initial model.
        epsilon: the relative precision of each sampled value; 0 for an integer. Present after the first update.
        zeroes_integers: whether the ServerApp's mean has set all integer arrays to 0, as Flower's in-place mean does.
        kept_integers: the integer metrics that had this site's real value in all replies.
        has_relative_steps: as in ``Attempt``.
    """

    dtypes: list[dict[str, str]]
    strategies: list[str]
    min_sites: int
    by_site: list[str]
    is_initialized_by_client: NotRequired[bool]
    epsilon: NotRequired[list[float]]
    zeroes_integers: NotRequired[bool]
    kept_integers: NotRequired[list[str]]
    has_relative_steps: NotRequired[bool]


class Recording(AppFacts):
    """One run of a ServerApp against synthetic replies. ``recording`` writes it, and ``capture`` interprets it.

    Attributes:
        rounds: all rounds, from round 0.
        real: the ClientApp's real reply to each type of message.
        unfinished: the earlier attempts at this run, up to the ServerApp's failure.
    """

    rounds: list[RecordedRound]
    real: dict[str, RealReply]
    unfinished: list["Recording"]


class Attempt(NamedTuple):
    """How realistic a run's synthetic replies are. The defaults show the most about a strategy.

    Attributes:
        has_relative_steps: whether an update changes only the trained values, each by a small fraction.
        first_index: if not None, small integer metrics number the sites from this value, instead of being counts.
    """

    has_relative_steps: bool = False
    first_index: int | None = None


class FailedAttempt(TypedDict):
    """The content of ``FAILED_ATTEMPT_FILE``, which a run leaves if its synthetic values may have caused a failure.

    Attributes:
        has_integers: whether the replies have integer metrics that may be indices.
        is_lookup_error: whether the ServerApp has raised an IndexError or a KeyError.
    """

    recording: Recording
    has_integers: bool
    is_lookup_error: bool


class PlanSettings(TypedDict):
    """The user's choices. While an app is being recorded, ``PLAN_FILE`` has nothing else.

    Attributes:
        run_config: the values that override those of the app's ``pyproject.toml``.
        accepted: the config keys whose recorded values are used although they vary, and perhaps ``ALL_SITES``.
    """

    run_config: dict[str, Any]
    accepted: list[str]


class Plan(PlanSettings):
    """The content of ``PLAN_FILE`` in a study's bundle.

    Attributes:
        sites: the number of nodes that the ServerApp sees.
        weight_key, count_key: the metrics that weight an update and an evaluation; "" for equal weights.
        server_learning_rate, momentum: the ServerApp's step. FedAvg has 1 and 0.
        metrics: the study's name for each of the app's evaluation metrics.
        dtypes: the arrays' names in their order, with their dtypes. Flower's mean turns integers into floats.
        rounds: the ``train`` and ``evaluate`` messages of each round. Round 0 has at most an evaluation.
        zeroes_integers: present if the ServerApp's mean sets integer arrays to 0. Sites then submit zeros for them.
    """

    sites: int
    weight_key: str
    count_key: str
    server_learning_rate: float
    momentum: float
    metrics: dict[str, str]
    dtypes: list[dict[str, str]]
    rounds: list[dict[str, Message]]
    zeroes_integers: NotRequired[bool]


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


def stored_metric_name(name: str, names: Collection[str]) -> str:
    """Return the name under which a node stores one of a plan's metrics: "val f1" becomes "f1" if that is unique."""
    builtin = _shorten(name)
    is_unique = sum(_shorten(other) == builtin for other in names) == 1
    return builtin if is_unique else name


def _shorten(name: str) -> str:
    renamed = _RENAMED_METRIC.fullmatch(name)
    return renamed[1] if renamed else name
