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

from appliance.trainer.flower.app import (
    FIRST_NODE_ID,
    NO_TRAINING,
    App,
    LocalGrid,
    arrays_in,
    decode,
    encode,
    observe_aggregation,
    with_dtypes,
)
from appliance.trainer.flower.exchange_files import Arrays, read_json, write_arrays, write_json
from appliance.trainer.flower.plan import (
    FILE_WRITES,
    Message,
    config_values,
    differing_keys,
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


def sample(arrays: Arrays) -> Any:
    """Return some values of each array, so that a long run needs little memory."""
    parts = (arrays[name].reshape(-1)[:: arrays[name].size // VALUES_PER_ARRAY + 1] for name in sorted(arrays))
    return np.concatenate([np.zeros(0), *parts], dtype=np.float64)


class RecordingGrid(LocalGrid):
    def __init__(self, app: App, run: str, sites: int, accepted: Collection[str]) -> None:
        super().__init__(sites)
        self._accepted = accepted
        self.replaced_texts: set[str] = set()
        self._aggregated: Any = None
        self._app, self._run, self._setup = app, run, read_setup()
        self._context = app.context(FIRST_NODE_ID, self._setup["node_config"])
        self._random = np.random.default_rng(int(run == "rising"))
        self._folder = Path.cwd().parent  # the app may change the working directory
        self._shapes: dict[str, tuple[int, ...]] = {}
        self._polls, self._polled_at = 0, 0.0
        self._updates: list[tuple[Any, dict[str, float]]] = []
        # The second run reuses the real replies, which take a round of local training.
        self.real: dict[str, Any] = read_json(self._folder / "falling.json")["real"] if run == "rising" else {}
        self.rounds: list[dict[str, Any]] = [{"results": []}]
        self.facts: dict[str, Any] = {"dtypes": [], "strategies": [], "min_sites": 0, "by_site": []}

    def get_node_ids(self) -> list[int]:
        if threading.current_thread() is not threading.main_thread():  # flwr.server polls every 5 s
            is_waiting = any(frame.f_code.co_name == "wait_for" for frame in _main_frames())
            self._polls += MAX_POLLS // 2 * is_waiting
        elif time.monotonic() > self._polled_at + 0.05:
            self._polls, self._polled_at = self._polls + 1, time.monotonic()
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
        step, arrays = message["type"].partition(".")[0], self._validate(message, content)
        model = sample(arrays)
        self.enter(site, step, (message["group"], model.tobytes()), lambda: self._begin_round(model))
        current = self.rounds[-1]
        self._record(message, arrays, current.setdefault(step, message))
        if message["type"] not in self.real:
            self.real[message["type"]] = self._call_client(message, content, arrays)
        real = self.real[message["type"]]
        records = self._synthesize(site, real["records"])
        if step == "evaluate":
            current["results"] += [] if model.tolist() in current["results"] else [model.tolist()]
            return decode(records, with_dtypes(arrays, real["dtypes"]))
        update = with_dtypes({name: self._move(name, each, real) for name, each in arrays.items()}, real["dtypes"])
        self._updates.append((sample(update), scalar_metrics(records)))
        return decode(records, update)

    def _validate(self, message: Message, content: Any) -> Arrays:
        if any("secagg" in name for name in message["records"]):
            fail("the app uses SecAgg+; remove its workflow and its mod, because a study has secure aggregation")
        if message["type"].partition(".")[0] not in ("train", "evaluate"):
            fail(f"the ServerApp sends {message['type']} messages, and reads each site's reply; use an analysis")
        if (count := len(content.array_records)) != 1:
            fail(f"a {message['type']} message has {count} ArrayRecords, and a study has one model")
        arrays = arrays_in(content)
        if self._run == "initial":
            write_arrays(Path(self._setup["scratch"], "model"), arrays)
            exit_now(0)
        shapes = {name: each.shape for name, each in arrays.items()}
        if not self._shapes:
            self._shapes = shapes
            self._find_strategies()
        kinds = {each.dtype.kind for each in arrays.values()}
        if shapes != self._shapes or "f" not in kinds or kinds - {*"fiub"}:
            fail(
                "the app exchanges something other than fixed real tensors, such as trees; see study new --model trees"
            )
        return arrays

    def _find_strategies(self) -> None:
        """Record the classes of the strategies in use, also of those that another one wraps."""
        for owner in [value for frame in _main_frames() for value in frame.f_locals.values()]:
            each = owner if hasattr(type(owner), "aggregate_evaluate") else _wrapped(owner)
            while hasattr(type(each), "aggregate_evaluate"):
                self.facts["strategies"] += [kind.__name__ for kind in type(each).__mro__]
                minimum = getattr(each, "min_train_nodes", getattr(each, "min_fit_clients", 0))
                self.facts["min_sites"] = max(self.facts["min_sites"], int(minimum))
                if _is_flower(each):
                    observe_aggregation(type(each), lambda arrays: setattr(self, "_aggregated", sample(arrays)))
                each = _wrapped(each)
        write_json(self._folder / "strategies.json", self.facts["strategies"])

    def _begin_round(self, model: Any) -> None:
        self._end_round()
        self._aggregated = None
        if self.round == MAX_ROUNDS:
            fail(f"the ServerApp runs more than {MAX_ROUNDS} rounds")
        self.rounds[-1]["results"].append(model.tolist())
        self.rounds.append({"base": model.tolist(), "results": []})

    def save(self) -> None:
        if not self.rounds[-1]["results"] and self._aggregated is not None:  # no message has the last model
            self.rounds[-1]["results"].append(self._aggregated.tolist())
        self._end_round()
        write_json(self._folder / f"{self._run}.json", {**self.facts, "rounds": self.rounds, "real": self.real})

    def _end_round(self) -> None:
        """Record the mean of the updates under each metric that could weight them."""
        current, updates, self._updates = self.rounds[-1], self._updates, []
        current["recipients"] = {step: len(sites) for step, sites in self.recipients.items()}
        if updates:
            models = np.array([model for model, _ in updates])
            keys = [*(key for key, value in updates[0][1].items() if isinstance(value, int)), ""]
            weights = {key: [metrics.get(key, 1) for _, metrics in updates] for key in keys}
            current["means"] = {key: np.average(models, 0, each).tolist() for key, each in weights.items()}
            current["magnitude"] = abs(models).max(0).tolist()

    def _record(self, message: Message, arrays: Arrays, first: Message) -> None:
        dtypes = {name: each.dtype.name for name, each in arrays.items()}
        known = [[*each.items()] for each in self.facts["dtypes"]]
        if [*dtypes.items()] not in known:
            self.facts["dtypes"].append(dtypes)
            known.append([*dtypes.items()])
        for name, (kind, _) in message["records"].items():
            if kind == "ArrayRecord":
                message["records"][name] = kind, known.index([*dtypes.items()])
        self.facts["by_site"] = sorted(differing_keys(first, message).union(self.facts["by_site"]))

    def _call_client(self, message: Message, content: Any, sent: Arrays) -> dict[str, Any]:
        reply = self._app.call_client(message, decode(encode(content, with_arrays=True)), self._context)
        is_training = message["type"].startswith("train")
        arrays = arrays_in(reply) if is_training else sent
        if {name: each.shape for name, each in arrays.items()} != self._shapes or len(
            reply.array_records
        ) != is_training:
            fail("the ClientApp replies with other arrays than the model, which a study can't average; use an analysis")
        if is_training:
            precision = {name: np.full(each.shape, _epsilon(each, sent[name])) for name, each in arrays.items()}
            self.facts["epsilon"] = sample(precision).tolist()
        changed = [name for name, each in arrays.items() if not np.array_equal(each, sent[name])]
        dtypes = {name: each.dtype.name for name, each in arrays.items()}
        return {"records": encode(reply), "dtypes": dtypes, "changed": changed}

    def _move(self, name: str, values: Any, real: dict[str, Any]) -> Any:
        """Return an array after a synthetic step. Indices stay valid, and variances positive."""
        if np.dtype(real["dtypes"][name]).kind != "f":
            return values + self._random.integers(50, size=values.shape) * (name in real["changed"])
        step = (self._random.random(values.shape, np.float32) - 0.5) * (30 if self._run == "rising" else 0.03)
        return abs(values + step) if (values >= 0).all() else values + step

    @property
    def _has_float16(self) -> bool:
        return any("float16" in real["dtypes"].values() for real in self.real.values())

    def _synthesize(self, site: int, records: Any) -> Any:
        def synthetic(key: str, value: Any) -> Any:
            if isinstance(value, bool):
                return (site == 0) == is_rising
            if isinstance(value, list):
                return [synthetic(key, each) for each in value]
            if isinstance(value, int) or (isinstance(value, float) and "examples" in key):
                # Flower multiplies arrays by counts, so float16 would overflow.
                scale = 10**5 if is_rising and not self._has_float16 else 30 if site else 1
                return int(self._random.integers(2, 10)) * scale
            if isinstance(value, float):
                return abs(is_rising - self._random.uniform(0.7, 1) / (self.round + 1) ** 3)
            if key in self._accepted:
                return value
            self.replaced_texts |= {key} & {each for _, each in metric_items(records)}
            text = self._random.bytes(4).hex()
            return text if isinstance(value, str) else {"bytes": text}

        is_rising = self._run == "rising"
        copy = {name: (kind, dict(items)) for name, (kind, items) in records.items()}
        for (name, key), value in config_values(records).items():
            is_success = "res.status" in name and key == "code"
            copy[name][1][key] = value if is_success else synthetic(key, value)
        return copy


def _epsilon(*arrays: Any) -> float:
    """Return the coarsest relative precision of the arrays, but no finer than a study's; 0 for integers."""
    if any(each.dtype.kind != "f" for each in arrays):
        return 0.0
    return max(float(np.finfo(dtype).eps) for dtype in (np.float32, *(each.dtype for each in arrays)))


def _is_flower(owner: object) -> bool:
    return any(kind.__module__.startswith("flwr") for kind in type(owner).__mro__)


def _wrapped(owner: object) -> object:
    return getattr(owner, "strategy", None) if _is_flower(owner) else None


def _main_frames() -> list[FrameType]:
    frame = sys._current_frames()[threading.main_thread().ident or 0]
    return [each for each, _ in traceback.walk_stack(frame)]


def _deny_network(event: str, arguments: tuple[Any, ...]) -> None:
    """Keeps synthetic results from trackers, and shows what would fail at a site. It is no sandbox."""
    address = arguments[1] if event == "socket.connect" else arguments if event == "socket.getaddrinfo" else None
    if isinstance(address, tuple) and address[0] not in (None, "", "localhost", "127.0.0.1", "::1"):
        raise OSError(f"the app connects to {address[0]}, but a site's trainer has no network")


def main(run: str, sites: str) -> None:
    os.environ.update(HF_HUB_OFFLINE="1", WANDB_MODE="disabled")
    sys.addaudithook(_deny_network)
    code = Path(read_setup()["code"])
    plan = read_plan(code)
    is_protected = FILE_WRITES not in plan["accepted"]
    if is_protected:
        results = Path.cwd() if run == "initial" else Path.cwd().parent
        has_intercepted_writes = protect_files(Path(read_setup()["scratch"]), code, results)

    app = App(plan["run_config"])
    grid = RecordingGrid(app, run, int(sites), plan["accepted"])
    try:
        app.run_server(grid)
    except Exception as error:
        remedies = []
        if is_protected and ADVICE not in str(error) and (has_intercepted_writes() or may_be_denied_write(error)):
            remedies.append(ADVICE)
        if grid.replaced_texts and not isinstance(error, PermissionError):
            keys = " or ".join(sorted(grid.replaced_texts))
            remedies.insert(0, f"If it parses their text {keys}, and only logs it, add --accept with that key")
        if not remedies:
            raise
        fail(f"the ServerApp fails on synthetic replies, with {locate_failure(error, code)}. {'. '.join(remedies)}")
    if not grid.round:
        fail(NO_TRAINING.format(sites))
    grid.save()
    exit_now(0)


if __name__ == "__main__":
    main(*sys.argv[1:])
