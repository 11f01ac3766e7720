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

    TaskIdentity.run_id = 1
    TaskIdentity.node_id = 1
    TaskIdentity.task_id = 1

FIRST_NODE_ID = 100
NO_TRAINING = "the ServerApp sends no training message to {} nodes; check its minimum number of nodes"
_SERVER_NODE_ID = 1
_TTL_S = 1e9
_RECORD_TYPES = {"ArrayRecord": ArrayRecord, "ConfigRecord": ConfigRecord, "MetricRecord": MetricRecord}


class App:
    """The app in this process's bundle.

    Attributes:
        has_dropped_arrays: whether the latest reply was to an evaluation, and had arrays.
    """

    def __init__(self, overrides: Mapping[str, Any]) -> None:
        code = Path(read_setup()["code"])
        project = tomllib.loads((code / "pyproject.toml").read_text(encoding="utf-8-sig"))
        self._settings = project.get("tool", {}).get("flwr", {}).get("app", {})
        components = self._settings.get("components", {})
        if not {"serverapp", "clientapp"} <= components.keys():
            fail("pyproject.toml must name a serverapp and a clientapp under [tool.flwr.app.components]")

        config = self._settings.get("config", {})
        defaults = dict(flatten(config))
        overrides = dict(flatten(overrides))
        if unknown := overrides.keys() - defaults.keys():
            fail(f"--run-config: [tool.flwr.app.config] of pyproject.toml has no key {min(unknown)}")
        self._run_config = defaults | overrides
        self.has_dropped_arrays = False

        sys.path.insert(0, str(code))
        modules = [str(reference).partition(":")[0] for reference in components.values()]
        if problem := describe_shadowed_modules(code, entries=modules):
            fail(problem)

    def context(self, node_id: int, node_config: Mapping[str, Any], state: Records | None = None) -> Any:
        return Context(
            run_id=1,
            node_id=node_id,
            node_config=dict(node_config),
            state=decode(state or {}),
            run_config=dict(self._run_config),
        )

    def load_client(self) -> Any:
        return self._component("clientapp")

    def call_client(self, message: plan.Message, content: Any, context: Any) -> Any:
        """Return the content of the ClientApp's reply. Flower's ``ClientApp`` handles mods and ``NumPyClient``."""
        metadata = Metadata(
            run_id=1,
            message_id=uuid.uuid4().hex,
            src_node_id=_SERVER_NODE_ID,
            dst_node_id=context.node_id,
            reply_to_message_id="",
            group_id=message["group"],
            created_at=time.time(),
            ttl=_TTL_S,
            message_type=message["type"],
        )
        client_app = self.load_client()
        reply = client_app(Message(content=content, metadata=metadata), context)
        if reply.has_error():
            raise RuntimeError(f"the ClientApp replied with an error: {reply.error.reason}")

        # A ``NumPyClient`` reports an error in its status record, with a code other than 0.
        for name, record in reply.content.config_records.items():
            if name.endswith("res.status") and record["code"]:
                if record["code"] == Code.EVALUATE_NOT_IMPLEMENTED.value:
                    fail("the client has no evaluate method; add one, or give the strategy fraction_evaluate=0")
                raise RuntimeError(f"the ClientApp replied with an error: {record['message']}")

        # Flower's strategies ignore the arrays of an evaluation, and they never leave the site.
        dropped = []
        if plan.message_step(message) == "evaluate":
            dropped = list(reply.content.array_records)
        self.has_dropped_arrays = bool(dropped)
        return RecordDict({name: record for name, record in reply.content.items() if name not in dropped})

    def run_server(self, grid: "LocalGrid") -> None:
        server_app = self._component("serverapp")
        server_app(grid, self.context(_SERVER_NODE_ID, node_config={}))

    def _component(self, name: str) -> Any:
        return pkgutil.resolve_name(self._settings["components"][name])


class LocalGrid:
    """Implements Flower's ``Grid``, and groups the messages into rounds. A subclass answers each message.

    Attributes:
        round: the number of the latest training round; 0 before the first.
        recipients: the sites that have received this round's ``train`` and ``evaluate`` messages.
    """

    run = types.SimpleNamespace(run_id=1, override_config={}, fab_id="", fab_version="", fab_hash="", federation="")

    def __init__(self, sites: int) -> None:
        self.sites = sites
        self.round = 0
        self.recipients: dict[str, set[int]] = {"train": set(), "evaluate": set()}
        self._replies: dict[str, Any] = {}
        self._round_key: object = None
        self._lock = threading.Lock()  # the strategies of flwr.server send from a thread pool

    def answer(self, site: int, message: plan.Message, content: Any) -> Any:
        """Return the content of a site's reply."""
        raise NotImplementedError

    def enter(self, site: int, step: str, round_key: object, on_new_round: Callable[[], None]) -> None:
        """Record that a site receives a ``train`` or ``evaluate`` message.

        All training messages of a round have an equal ``round_key``. ``on_new_round`` is called before a round begins.
        """
        if step == "train" and self._begins_round(site, round_key):
            on_new_round()
            self.round += 1
            self._round_key = round_key
            self.recipients = {"train": set(), "evaluate": set()}

        if site in self.recipients[step]:
            if not self.round:
                fail(NO_TRAINING.format(self.sites))
            fail("the ServerApp evaluates one model twice; if it stops training early, use rounds.patience instead")
        self.recipients[step].add(site)

    def _begins_round(self, site: int, round_key: object) -> bool:
        """Return whether a training message for this site is the first of a new round."""
        if round_key != self._round_key:
            return True
        if self.recipients["evaluate"]:
            return True
        return site in self.recipients["train"]

    def get_node_ids(self) -> list[int]:
        return [FIRST_NODE_ID + site for site in range(self.sites)]

    def create_message(
        self, content: Any, message_type: str, dst_node_id: int, group_id: str, ttl: float | None = None
    ) -> Any:
        return Message(content, dst_node_id, message_type, group_id=group_id, ttl=ttl)

    def send_and_receive(self, messages: Iterable[Any], *, timeout: float | None = None) -> list[Any]:  # noqa: ARG002 - Grid's signature
        return self.pull_messages(self.push_messages(messages))

    def push_messages(self, messages: Iterable[Any]) -> list[str]:
        message_ids = []
        for flower_message in messages:
            metadata = flower_message.metadata
            message_id = uuid.uuid4().hex
            message_ids.append(message_id)
            metadata.__dict__["_message_id"] = message_id  # as Flower's own grids do

            with self._lock:
                try:
                    records = encode(flower_message.content)
                    message = plan.Message(type=metadata.message_type, group=metadata.group_id, records=records)
                    site = metadata.dst_node_id - FIRST_NODE_ID
                    reply = self.answer(site, message, flower_message.content)
                    self._replies[message_id] = Message(reply, reply_to=flower_message)
                except (Exception, SystemExit) as error:  # a strategy would count it as one site's failure
                    fail(error)
        return message_ids

    def pull_messages(self, message_ids: Iterable[str]) -> list[Any]:
        replies = []
        for message_id in message_ids:
            if message_id in self._replies:
                replies.append(self._replies.pop(message_id))
        return replies


def observe_aggregation(strategy: type, on_model: Callable[[Arrays], None]) -> None:
    """Have a strategy's class report each model that it aggregates."""
    if hasattr(strategy, "aggregate_fit"):
        name = "aggregate_fit"
    else:
        name = "aggregate_train"
    aggregate = getattr(strategy, name)

    def observed(*arguments: Any, **options: Any) -> Any:
        result = aggregate(*arguments, **options)
        model, _ = result
        if hasattr(model, "tensors"):  # the strategies of flwr.server return ``Parameters``
            model = ArrayRecord(parameters_to_ndarrays(model))
        if isinstance(model, ArrayRecord):
            content = RecordDict({"model": model})
            on_model(arrays_in(content))
        return result

    setattr(strategy, name, observed)


def arrays_in(content: Any) -> Arrays:
    """Return the arrays of all ``ArrayRecord``s in a ``RecordDict``, by name."""
    records = content.array_records.values()
    arrays = {}
    try:
        for record in records:
            for name, array in record.items():
                arrays[name] = array.numpy()
    except (TypeError, ValueError, EOFError):
        fail("the app exchanges something other than NumPy arrays, such as trees; see study new --model trees")
    return arrays


def encode(content: Any, *, with_arrays: bool = False) -> Records:
    """Return a ``RecordDict`` as JSON values, in its order. Without ``with_arrays``, each array becomes None."""

    def encode_value(value: Any) -> Any:
        if isinstance(value, Array):
            if not with_arrays:
                return None
            return [value.dtype, list(value.shape), value.stype, encode_value(value.data)]
        if isinstance(value, bytes):
            return {"bytes": base64.b64encode(value).decode()}
        if isinstance(value, np.generic):
            return value.item()
        if isinstance(value, list):
            return [encode_value(item) for item in value]
        return value

    records: Records = {}
    for name, record in content.items():
        items = {key: encode_value(value) for key, value in record.items()}
        records[name] = (type(record).__name__, items)
    return records


def decode(records: Records, arrays: Mapping[str, Any] | None = None) -> Any:
    """Return the ``RecordDict`` of encoded records. If ``arrays`` are given, they fill its ``ArrayRecord``."""
    decoded = {}
    for name, (kind, encoded) in records.items():
        record_type = _RECORD_TYPES[kind]
        if kind != "ArrayRecord":
            items = {key: _decode_value(value) for key, value in encoded.items()}
        elif arrays is None:
            items = {key: _decode_array(value) for key, value in encoded.items()}
        else:
            items = {key: _as_flower_array(array) for key, array in arrays.items()}
        decoded[name] = record_type(items)
    return RecordDict(decoded)


def _decode_value(value: Any) -> Any:
    if isinstance(value, list):
        return [_decode_value(item) for item in value]
    if isinstance(value, dict):
        return base64.b64decode(value["bytes"])
    return value


def _decode_array(encoded: list[Any]) -> Array:
    dtype, shape, stype, data = encoded
    return Array(dtype, tuple(shape), stype, _decode_value(data))


def _as_flower_array(array: object) -> Array:
    return array if isinstance(array, Array) else Array(array)


def copy_content(content: Any) -> Any:
    """Return a deep copy of a ``RecordDict``."""
    return decode(encode(content, with_arrays=True))


def serialize(arrays: Arrays) -> dict[str, Array]:
    """Convert arrays to Flower's ``Array`` once, so that the replies of many sites can share them."""
    return {name: Array(values) for name, values in arrays.items()}


def with_dtypes(arrays: Arrays, dtypes: Mapping[str, str]) -> Arrays:
    """Return the arrays that ``dtypes`` names, in its order and with its dtypes. Integers are rounded."""
    converted = {}
    for name, dtype in dtypes.items():
        values = arrays[name]
        if np.dtype(dtype).kind != "f":
            values = np.rint(values)
        converted[name] = np.asarray(values).astype(dtype)
    return converted


def with_zeroed_integers(arrays: Arrays) -> Arrays:
    """Return what Flower's in-place mean makes of an update: it rounds an integer array's weight down to 0."""
    zeroed = dict(arrays)
    for name, values in arrays.items():
        if values.dtype.kind in "iu":
            zeroed[name] = np.zeros_like(values)
    return zeroed


def flatten(table: Mapping[str, Any], prefix: str = "") -> Iterator[tuple[str, Any]]:
    """Yield the dotted key and the value of each item in nested tables."""
    for key, value in table.items():
        if isinstance(value, dict):
            yield from flatten(value, prefix=f"{prefix}{key}.")
        else:
            yield prefix + key, value
