"""Runs a ServerApp against synthetic replies, and records what it sends. ``capture`` interprets the recordings.

The replies have the structure of one real reply of this site's ClientApp. The run ``falling`` has small updates and
counts and falling metrics, and ``rising`` the opposite. No value of the real reply reaches the ServerApp, which might
put it into a message, and so into the bundle, except for a text that the user accepts. The run ``initial`` only
writes the ServerApp's initial model.
"""

import os
import sys
import threading
import time
import traceback
from collections.abc import Collection
from pathlib import Path
from types import FrameType
from typing import Any

import numpy as np
from numpy.typing import NDArray

from appliance.trainer.flower.app import (
    FIRST_NODE_ID,
    NO_TRAINING,
    App,
    LocalGrid,
    arrays_in,
    copy_content,
    decode,
    encode,
    observe_aggregation,
    with_dtypes,
)
from appliance.trainer.flower.exchange_files import Arrays, read_json, write_arrays, write_json
from appliance.trainer.flower.plan import (
    FILE_WRITES,
    AppFacts,
    Message,
    PlanSettings,
    RealReply,
    RecordedRound,
    Recording,
    Records,
    config_values,
    differing_keys,
    message_step,
    metric_items,
    read_plan,
    scalar_metrics,
)
from appliance.trainer.flower.write_protection import ADVICE, may_be_denied_write, protect_files
from appliance.trainer.programs.bootstrap import exit_now, fail, read_setup
from appliance.trainer.programs.failures import locate_failure

MAX_ROUNDS = 1000
MAX_POLLS = 10
"""A ServerApp that asks for the nodes this often without sending anything waits for more of them."""
VALUES_PER_ARRAY = 8
_MIN_POLL_INTERVAL_S = 0.05
"""Requests for the nodes that follow each other faster than this count as one."""
_REAL_DTYPE_KINDS = frozenset("fiub")
"""NumPy's kinds of floats, signed and unsigned integers, and booleans."""
_LOCAL_HOSTS = (None, "", "localhost", "127.0.0.1", "::1")


def sample(arrays: Arrays) -> NDArray[np.float64]:
    """Return a vector with some evenly spaced values of each array, so that a long run needs little memory."""
    parts = [np.zeros(0)]  # np.concatenate needs at least one array
    for name in sorted(arrays):
        values = arrays[name].reshape(-1)
        stride = values.size // VALUES_PER_ARRAY + 1
        parts.append(values[::stride])
    return np.concatenate(parts, dtype=np.float64)


class RecordingGrid(LocalGrid):
    """Answers the ServerApp's messages with synthetic replies, and records the messages.

    Attributes:
        replaced_texts: the keys of the metrics whose text or bytes were replaced with random ones.
        real: the ClientApp's real reply to each type of message.
    """

    def __init__(self, app: App, run: str, sites: int, accepted: Collection[str]) -> None:
        super().__init__(sites)
        self._accepted = accepted
        self._app = app
        self._run = run
        self._is_rising = run == "rising"
        self._setup = read_setup()
        self._context = app.context(FIRST_NODE_ID, self._setup["node_config"])
        seed = 1 if self._is_rising else 0
        self._random = np.random.default_rng(seed)
        self._folder = Path.cwd().parent  # the app may change the working directory

        self._shapes: dict[str, tuple[int, ...]] = {}
        self._polls = 0
        self._polled_at = 0.0
        self._updates: list[tuple[NDArray[np.float64], dict[str, float]]] = []
        self._aggregated: NDArray[np.float64] | None = None

        self.replaced_texts: set[str] = set()
        self.rounds = [RecordedRound(results=[])]
        self.facts = AppFacts(dtypes=[], strategies=[], min_sites=0, by_site=[])
        self.real: dict[str, RealReply] = {}
        if self._is_rising:  # the second run reuses the real replies, which take a round of local training
            first_run: Recording = read_json(self._folder / "falling.json")
            self.real = first_run["real"]

    def get_node_ids(self) -> list[int]:
        if threading.current_thread() is not threading.main_thread():  # flwr.server polls every 5 s
            is_waiting = any(frame.f_code.co_name == "wait_for" for frame in _main_frames())
            if is_waiting:
                self._polls += MAX_POLLS // 2
        elif time.monotonic() > self._polled_at + _MIN_POLL_INTERVAL_S:
            self._polls += 1
            self._polled_at = time.monotonic()

        if self._polls >= MAX_POLLS:
            fail(
                f"the ServerApp waits for more than {self.sites} nodes; lower its minimum, such as min_available_nodes"
            )
        return super().get_node_ids()

    def answer(self, site: int, message: Message, content: Any) -> Any:
        self._polls = 0
        if message["type"] == "get_parameters":
            self.facts["is_initialized_by_client"] = True
            return self._app.call_client(message, content, self._context)

        step = message_step(message)
        arrays = self._validate(message, content)
        model = sample(arrays)
        round_key = (message["group"], model.tobytes())
        self.enter(site, step, round_key, on_new_round=lambda: self._begin_round(model))

        current = self.rounds[-1]
        if step == "train":
            first_message = current.setdefault("train", message)
        else:
            first_message = current.setdefault("evaluate", message)
        self._record_message(message, arrays, first_message)

        if message["type"] not in self.real:
            self.real[message["type"]] = self._call_client(message, content, arrays)
        real = self.real[message["type"]]
        records = self._synthesize(site, real["records"])

        if step == "evaluate":
            result = model.tolist()
            if result not in current["results"]:
                current["results"].append(result)
            return decode(records, with_dtypes(arrays, real["dtypes"]))

        update = {name: self._synthetic_update(name, array, real) for name, array in arrays.items()}
        update = with_dtypes(update, real["dtypes"])
        self._updates.append((sample(update), scalar_metrics(records)))
        return decode(records, update)

    def _validate(self, message: Message, content: Any) -> Arrays:
        """Return a message's model, or fail if a study can't reproduce the message. The run ``initial`` ends here."""
        if any("secagg" in name for name in message["records"]):
            fail("the app uses SecAgg+; remove its workflow and its mod, because a study has secure aggregation")
        if message_step(message) not in ("train", "evaluate"):
            fail(f"the ServerApp sends {message['type']} messages, and reads each site's reply; use an analysis")
        count = len(content.array_records)
        if count != 1:
            fail(f"a {message['type']} message has {count} ArrayRecords, and a study has one model")

        arrays = arrays_in(content)
        if self._run == "initial":
            write_arrays(Path(self._setup["scratch"], "model"), arrays)
            exit_now(0)

        shapes = _shapes_of(arrays)
        if not self._shapes:  # the first message
            self._shapes = shapes
            self._find_strategies()

        kinds = {array.dtype.kind for array in arrays.values()}
        is_real_model = "f" in kinds and kinds <= _REAL_DTYPE_KINDS
        if shapes != self._shapes or not is_real_model:
            fail(
                "the app exchanges something other than fixed real tensors, such as trees; see study new --model trees"
            )
        return arrays

    def _find_strategies(self) -> None:
        """Record the strategies that the main thread's variables hold, including wrapped strategies."""
        variables: list[object] = []
        for frame in _main_frames():
            variables.extend(frame.f_locals.values())

        for value in variables:
            strategy = value if _is_strategy(value) else _wrapped_strategy(value)
            while _is_strategy(strategy):
                self._record_strategy(strategy)
                strategy = _wrapped_strategy(strategy)
        write_json(self._folder / "strategies.json", self.facts["strategies"])

    def _record_strategy(self, strategy: object) -> None:
        """Record a strategy's classes and its minimum number of nodes, and observe the models that it aggregates."""
        self.facts["strategies"] += [base.__name__ for base in type(strategy).__mro__]

        legacy_minimum = getattr(strategy, "min_fit_clients", 0)  # its name in flwr.server
        minimum = getattr(strategy, "min_train_nodes", legacy_minimum)
        self.facts["min_sites"] = max(self.facts["min_sites"], int(minimum))

        if _is_flower(strategy):
            observe_aggregation(type(strategy), self._on_aggregated)

    def _on_aggregated(self, arrays: Arrays) -> None:
        self._aggregated = sample(arrays)

    def _begin_round(self, model: NDArray[np.float64]) -> None:
        """Record a sampled model as the result of the current round, and as the base of a new round."""
        self._end_round()
        self._aggregated = None
        if self.round == MAX_ROUNDS:
            fail(f"the ServerApp runs more than {MAX_ROUNDS} rounds")

        self.rounds[-1]["results"].append(model.tolist())
        self.rounds.append(RecordedRound(base=model.tolist(), results=[]))

    def save(self) -> None:
        """End the last round, and write the recording."""
        results = self.rounds[-1]["results"]
        if not results and self._aggregated is not None:  # no message has the last model
            results.append(self._aggregated.tolist())
        self._end_round()

        recording = Recording(**self.facts, rounds=self.rounds, real=self.real)
        write_json(self._folder / f"{self._run}.json", recording)

    def _end_round(self) -> None:
        """Record the mean of the updates under each metric that could weight them."""
        current = self.rounds[-1]
        updates = self._updates
        self._updates = []
        current["recipients"] = {step: len(sites) for step, sites in self.recipients.items()}
        if not updates:
            return

        models = np.array([model for model, _ in updates])
        _, first_metrics = updates[0]
        weight_keys = [key for key, value in first_metrics.items() if isinstance(value, int)]
        weight_keys.append("")  # equal weights

        means = {}
        for key in weight_keys:
            weights = [metrics.get(key, 1) for _, metrics in updates]
            means[key] = np.average(models, axis=0, weights=weights).tolist()
        current["means"] = means
        current["magnitude"] = abs(models).max(axis=0).tolist()

    def _record_message(self, message: Message, arrays: Arrays, first_message: Message) -> None:
        """Replace a message's arrays with the index of their dtypes, and note the keys that depend on the site.

        ``first_message`` is what the first site received in this step of the round.
        """
        dtypes_index = self._register_dtypes(_dtypes_of(arrays))
        for name, (kind, _) in message["records"].items():
            if kind == "ArrayRecord":
                message["records"][name] = (kind, dtypes_index)

        differing = differing_keys(first_message, message)
        self.facts["by_site"] = sorted(differing.union(self.facts["by_site"]))

    def _register_dtypes(self, dtypes: dict[str, str]) -> int:
        """Add a model's dtypes to the recording if they are new, and return their index."""
        recorded = self.facts["dtypes"]
        for index, known in enumerate(recorded):
            if list(known.items()) == list(dtypes.items()):  # the order of the arrays matters too
                return index
        recorded.append(dtypes)
        return len(recorded) - 1

    def _call_client(self, message: Message, content: Any, sent: Arrays) -> RealReply:
        """Give the ClientApp a copy of a message with the model ``sent``, and describe its reply."""
        reply = self._app.call_client(message, copy_content(content), self._context)
        is_training = message["type"].startswith("train")
        arrays = arrays_in(reply) if is_training else sent
        expected_records = 1 if is_training else 0
        if _shapes_of(arrays) != self._shapes or len(reply.array_records) != expected_records:
            fail("the ClientApp replies with other arrays than the model, which a study can't average; use an analysis")

        if is_training:
            precision = {}
            for name, array in arrays.items():
                precision[name] = np.full(array.shape, _epsilon(array, sent[name]))
            self.facts["epsilon"] = sample(precision).tolist()

        changed = [name for name, array in arrays.items() if not np.array_equal(array, sent[name])]
        return RealReply(records=encode(reply), dtypes=_dtypes_of(arrays), changed=changed)

    def _synthetic_update(self, name: str, values: NDArray[Any], real: RealReply) -> NDArray[Any]:
        """Return an array after a synthetic step. Indices stay valid, and variances positive."""
        if np.dtype(real["dtypes"][name]).kind != "f":
            increments = self._random.integers(50, size=values.shape)
            if name not in real["changed"]:
                increments = np.zeros_like(increments)
            moved: NDArray[Any] = values + increments
            return moved

        width = 30 if self._is_rising else 0.03
        step = (self._random.random(values.shape, np.float32) - 0.5) * width
        moved = values + step
        if (values >= 0).all():
            return abs(moved)
        return moved

    @property
    def _has_float16(self) -> bool:
        return any("float16" in real["dtypes"].values() for real in self.real.values())

    def _synthesize(self, site: int, records: Records) -> Records:
        """Return a copy of a real reply's records, with synthetic values for a site."""
        metric_keys = {key for _, key in metric_items(records)}
        copy = {name: (kind, dict(items)) for name, (kind, items) in records.items()}
        for (name, key), value in config_values(records).items():
            is_status_code = "res.status" in name and key == "code"
            if not is_status_code:
                _, items = copy[name]
                items[key] = self._synthetic_value(site, key, value, metric_keys)
        return copy

    def _synthetic_value(self, site: int, key: str, value: object, metric_keys: Collection[str]) -> object:
        """Return a site's replacement for one encoded value of the real reply."""
        if isinstance(value, bool):  # site 0 differs from the other sites, and the runs differ from each other
            if site == 0:
                return self._is_rising
            return not self._is_rising
        if isinstance(value, list):
            return [self._synthetic_value(site, key, item, metric_keys) for item in value]
        if isinstance(value, int):
            return self._synthetic_count(site)
        if isinstance(value, float):
            if "examples" in key:
                return self._synthetic_count(site)
            falling = self._random.uniform(0.7, 1) / (self.round + 1) ** 3
            return 1 - falling if self._is_rising else falling

        # The value is text or bytes.
        if key in self._accepted:
            return value
        if key in metric_keys:
            self.replaced_texts.add(key)
        text = self._random.bytes(4).hex()
        return text if isinstance(value, str) else {"bytes": text}

    def _synthetic_count(self, site: int) -> int:
        # Flower multiplies arrays by counts, so float16 would overflow.
        if self._is_rising and not self._has_float16:
            scale = 10**5
        elif site == 0:
            scale = 1
        else:
            scale = 30
        return int(self._random.integers(2, 10)) * scale


def _shapes_of(arrays: Arrays) -> dict[str, tuple[int, ...]]:
    return {name: array.shape for name, array in arrays.items()}


def _dtypes_of(arrays: Arrays) -> dict[str, str]:
    return {name: array.dtype.name for name, array in arrays.items()}


def _epsilon(*arrays: NDArray[Any]) -> float:
    """Return the coarsest relative precision of the arrays and of a study's float32; 0 for integers."""
    dtypes = [array.dtype for array in arrays]
    if any(dtype.kind != "f" for dtype in dtypes):
        return 0.0
    dtypes.append(np.dtype(np.float32))
    return max(float(np.finfo(dtype).eps) for dtype in dtypes)


def _is_strategy(value: object) -> bool:
    return hasattr(type(value), "aggregate_evaluate")


def _is_flower(value: object) -> bool:
    """Return whether a value is an instance of one of Flower's classes."""
    return any(base.__module__.startswith("flwr") for base in type(value).__mro__)


def _wrapped_strategy(owner: object) -> object:
    """Return the strategy that one of Flower's objects holds, or None."""
    if not _is_flower(owner):
        return None
    return getattr(owner, "strategy", None)


def _main_frames() -> list[FrameType]:
    """Return the stack of the main thread, from the innermost frame outwards."""
    thread_id = threading.main_thread().ident or 0
    innermost = sys._current_frames()[thread_id]
    return [frame for frame, _ in traceback.walk_stack(innermost)]


def _deny_network(event: str, arguments: tuple[Any, ...]) -> None:
    """An audit hook that keeps synthetic results from trackers, and shows what would fail at a site. No sandbox."""
    if event == "socket.connect":
        address = arguments[1]
    elif event == "socket.getaddrinfo":
        address = arguments
    else:
        return

    if isinstance(address, tuple) and address[0] not in _LOCAL_HOSTS:
        raise OSError(f"the app connects to {address[0]}, but a site's trainer has no network")


def main(run: str, sites: str) -> None:
    os.environ.update(HF_HUB_OFFLINE="1", WANDB_MODE="disabled")
    sys.addaudithook(_deny_network)

    setup = read_setup()
    code = Path(setup["code"])
    plan: PlanSettings = read_plan(code)
    has_intercepted_writes = None  # stays None if the user allows all writes
    if FILE_WRITES not in plan["accepted"]:
        results = Path.cwd() if run == "initial" else Path.cwd().parent
        has_intercepted_writes = protect_files(Path(setup["scratch"]), code, results)

    app = App(plan["run_config"])
    grid = RecordingGrid(app, run, int(sites), plan["accepted"])
    try:
        app.run_server(grid)
    except Exception as error:
        remedies = []
        if has_intercepted_writes is not None and ADVICE not in str(error):
            if has_intercepted_writes() or may_be_denied_write(error):
                remedies.append(ADVICE)
        if grid.replaced_texts and not isinstance(error, PermissionError):
            keys = " or ".join(sorted(grid.replaced_texts))
            remedies.insert(0, f"If it parses their text {keys}, and only logs it, add --accept with that key")
        if not remedies:
            raise

        failure = locate_failure(error, code)
        advice = ". ".join(remedies)
        fail(f"the ServerApp fails on synthetic replies, with {failure}. {advice}")

    if not grid.round:
        fail(NO_TRAINING.format(sites))
    grid.save()
    exit_now(0)


if __name__ == "__main__":
    main(*sys.argv[1:])
