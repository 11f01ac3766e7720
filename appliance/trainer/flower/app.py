"""Loads a Flower app, and calls it without Flower's runtime. All imports from flwr are here."""

import base64
import contextlib
import pkgutil
import sys
import threading
import time
import tomllib
import types
import uuid
from collections.abc import Callable, Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any

import numpy as np
from flwr.app import Array, ArrayRecord, ConfigRecord, Context, Message, Metadata, MetricRecord, RecordDict
from flwr.common import Code, parameters_to_ndarrays

from appliance.trainer.flower import plan
from appliance.trainer.flower.exchange_files import Arrays
from appliance.trainer.flower.plan import Records
from appliance.trainer.programs.bootstrap import fail, read_setup
from appliance.trainer.programs.module_names import describe_shadowed_modules

with contextlib.suppress(ImportError):  # the one private name, without which later releases create no message
    from flwr.supercore.task_identity import TaskIdentity

    TaskIdentity.run_id = TaskIdentity.node_id = TaskIdentity.task_id = 1

FIRST_NODE_ID = 100
NO_TRAINING = "the ServerApp sends no training message to {} nodes; check its minimum number of nodes"
_TTL_S = 1e9
_RECORD_TYPES = {"ArrayRecord": ArrayRecord, "ConfigRecord": ConfigRecord, "MetricRecord": MetricRecord}


class App:
    """The app in this process's bundle."""

    def __init__(self, overrides: Mapping[str, Any]) -> None:
        code = Path(read_setup()["code"])
        project = tomllib.loads((code / "pyproject.toml").read_text(encoding="utf-8-sig"))
        self._settings = project.get("tool", {}).get("flwr", {}).get("app", {})
        if not {"serverapp", "clientapp"} <= self._settings.get("components", {}).keys():
            fail("pyproject.toml must name a serverapp and a clientapp under [tool.flwr.app.components]")
        defaults = dict(flatten(self._settings.get("config", {})))
        overrides = dict(flatten(overrides))
        if unknown := overrides.keys() - defaults.keys():
            fail(f"--run-config: [tool.flwr.app.config] of pyproject.toml has no key {min(unknown)}")
        self._run_config = defaults | overrides

        sys.path.insert(0, str(code))
        entries = [str(each).partition(":")[0] for each in self._settings["components"].values()]
        if problem := describe_shadowed_modules(code, entries=entries):
            fail(problem)

    def context(self, node_id: int, node_config: Mapping[str, Any], state: Records | None = None) -> Any:
        return Context(
            run_id=1,
            node_id=node_id,
            node_config=dict(node_config),
            state=decode(state or {}),
            run_config=dict(self._run_config),
        )

    def call_client(self, message: plan.Message, content: Any, context: Any) -> Any:
        """Return the content of the ClientApp's reply. Flower's ``ClientApp`` handles mods and ``NumPyClient``."""
        route = 1, uuid.uuid4().hex, 1, context.node_id, ""
        metadata = Metadata(*route, message["group"], time.time(), _TTL_S, message["type"])
        reply = self._component("clientapp")(Message(content=content, metadata=metadata), context)
        if reply.has_error():
            raise RuntimeError(f"the ClientApp replied with an error: {reply.error.reason}")
        for name, record in reply.content.config_records.items():
            if name.endswith("res.status") and record["code"]:
                if record["code"] == Code.EVALUATE_NOT_IMPLEMENTED.value:
                    fail("the client has no evaluate method; add one, or give the strategy fraction_evaluate=0")
                raise RuntimeError(f"the ClientApp replied with an error: {record['message']}")
        return reply.content

    def run_server(self, grid: "LocalGrid") -> None:
        self._component("serverapp")(grid, self.context(1, {}))

    def _component(self, name: str) -> Any:
        return pkgutil.resolve_name(self._settings["components"][name])


class LocalGrid:
    """Flower's ``Grid``, for a subclass that answers each message itself, and sees them as rounds.

    Attributes:
        round: the number of the latest training round; 0 before the first.
        recipients: the sites that have received this round's ``train`` and ``evaluate`` messages.
    """

    run = types.SimpleNamespace(run_id=1, override_config={}, fab_id="", fab_version="", fab_hash="", federation="")

    def __init__(self, sites: int) -> None:
        self.sites, self.round = sites, 0
        self.recipients: dict[str, set[int]] = {"train": set(), "evaluate": set()}
        self._replies: dict[str, Any] = {}
        self._round_key: object = None
        self._lock = threading.Lock()  # the strategies of flwr.server send from a thread pool

    def answer(self, site: int, message: plan.Message, content: Any) -> Any:
        """Return the content of a site's reply."""
        raise NotImplementedError

    def enter(self, site: int, step: str, round_key: object, on_new_round: Callable[[], None]) -> None:
        """Record a message. One that trains begins a round unless it continues this one, with an equal key."""
        is_continued = round_key == self._round_key and not self.recipients["evaluate"]
        if step == "train" and (not is_continued or site in self.recipients["train"]):
            on_new_round()
            self.round, self._round_key = self.round + 1, round_key
            self.recipients = {"train": set(), "evaluate": set()}
        if site in self.recipients[step]:
            if not self.round:
                fail(NO_TRAINING.format(self.sites))
            fail("the ServerApp evaluates one model twice; if it stops training early, use rounds.patience instead")
        self.recipients[step].add(site)

    def get_node_ids(self) -> list[int]:
        return [FIRST_NODE_ID + site for site in range(self.sites)]

    def create_message(
        self, content: Any, message_type: str, dst_node_id: int, group_id: str, ttl: float | None = None
    ) -> Any:
        return Message(content, dst_node_id, message_type, group_id=group_id, ttl=ttl)

    def send_and_receive(self, messages: Iterable[Any], *, timeout: float | None = None) -> list[Any]:  # noqa: ARG002 - Grid's signature
        return self.pull_messages(self.push_messages(messages))

    def push_messages(self, messages: Iterable[Any]) -> list[str]:
        ids = []
        for each in messages:
            about = each.metadata
            ids.append(uuid.uuid4().hex)
            about.__dict__["_message_id"] = ids[-1]  # as Flower's own grids do
            with self._lock:
                try:
                    records = encode(each.content)
                    message = plan.Message(type=about.message_type, group=about.group_id, records=records)
                    content = self.answer(about.dst_node_id - FIRST_NODE_ID, message, each.content)
                    self._replies[ids[-1]] = Message(content, reply_to=each)
                except Exception as error:  # a strategy would count it as one site's failure, and continue
                    fail(error)
        return ids

    def pull_messages(self, message_ids: Iterable[str]) -> list[Any]:
        return [self._replies.pop(each) for each in message_ids if each in self._replies]


def observe_aggregation(strategy: type, on_model: Callable[[Arrays], None]) -> None:
    """Have a strategy's class report each model that it aggregates."""
    name = "aggregate_fit" if hasattr(strategy, "aggregate_fit") else "aggregate_train"
    aggregate = getattr(strategy, name)

    def observed(*arguments: Any, **options: Any) -> Any:
        model, _ = result = aggregate(*arguments, **options)
        if hasattr(model, "tensors"):
            model = ArrayRecord(parameters_to_ndarrays(model))
        if isinstance(model, ArrayRecord):
            on_model(arrays_in(RecordDict({"model": model})))
        return result

    setattr(strategy, name, observed)


def arrays_in(content: Any) -> Arrays:
    items = (item for record in content.array_records.values() for item in record.items())
    try:
        return {name: array.numpy() for name, array in items}
    except (TypeError, ValueError, EOFError):
        fail("the app exchanges something other than NumPy arrays, such as trees; see study new --model trees")


def encode(content: Any, *, with_arrays: bool = False) -> Records:
    """Return a ``RecordDict`` as JSON values, in its order."""

    def plain(value: Any) -> Any:
        if isinstance(value, Array):
            return [value.dtype, [*value.shape], value.stype, plain(value.data)] if with_arrays else None
        if isinstance(value, bytes):
            return {"bytes": base64.b64encode(value).decode()}
        if isinstance(value, np.generic):
            return value.item()
        return [*map(plain, value)] if isinstance(value, list) else value

    return {name: (type(each).__name__, {k: plain(v) for k, v in each.items()}) for name, each in content.items()}


def decode(records: Records, arrays: Mapping[str, Any] | None = None) -> Any:
    """The inverse of ``encode``. With ``arrays``, they are the items of the ``ArrayRecord``."""

    def typed(value: Any) -> Any:
        if isinstance(value, list):
            return [*map(typed, value)]
        return base64.b64decode(value["bytes"]) if isinstance(value, dict) else value

    def items(kind: str, values: Any) -> dict[str, Any]:
        if kind != "ArrayRecord":
            return {key: typed(value) for key, value in values.items()}
        if arrays is not None:
            return {key: each if isinstance(each, Array) else Array(each) for key, each in arrays.items()}
        return {key: Array(each[0], tuple(each[1]), each[2], typed(each[3])) for key, each in values.items()}

    return RecordDict({name: _RECORD_TYPES[kind](items(kind, values)) for name, (kind, values) in records.items()})


def serialize(arrays: Arrays) -> dict[str, Any]:
    """Return arrays that the replies of many sites can share."""
    return {name: Array(values) for name, values in arrays.items()}


def with_dtypes(arrays: Arrays, dtypes: Mapping[str, str]) -> Arrays:
    """Return arrays in this order and with these dtypes. Integers are rounded."""
    rounded = {name: arrays[name] if np.dtype(dtypes[name]).kind == "f" else np.rint(arrays[name]) for name in dtypes}
    return {name: np.asarray(values).astype(dtypes[name]) for name, values in rounded.items()}


def flatten(table: Mapping[str, Any], prefix: str = "") -> Iterator[tuple[str, Any]]:
    for key, value in table.items():
        yield from flatten(value, f"{prefix}{key}.") if isinstance(value, dict) else [(prefix + key, value)]
