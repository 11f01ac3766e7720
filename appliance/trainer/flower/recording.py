"""Runs a ServerApp against synthetic replies, and records what it sends. ``capture`` interprets the recordings.

``recorder`` starts the runs ``falling`` and ``rising``, whose replies ``synthetic`` draws. The run ``initial`` only
writes the ServerApp's initial model.
"""

import json
import os
import sys
import threading
import time
import traceback
from collections.abc import Collection
from pathlib import Path
from types import FrameType
from typing import Any, NoReturn

import numpy as np
from numpy.typing import NDArray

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
    FAILED_ATTEMPT_FILE,
    FILE_WRITES,
    AppFacts,
    Attempt,
    FailedAttempt,
    Message,
    PlanSettings,
    RealReply,
    RecordedRound,
    Recording,
    differing_keys,
    message_step,
    read_plan,
    scalar_metrics,
)
from appliance.trainer.flower.synthetic import SyntheticReplies
from appliance.trainer.flower.write_protection import ADVICE, ReadOnlyError, may_be_denied_write, protect_files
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
_REAL_REPLIES_FILE = "real.json"
_LOCAL_HOSTS = (None, "", "localhost", "127.0.0.1", "::1")


def sample(arrays: Arrays) -> NDArray[np.float64]:
    """Return a vector with some evenly spaced values of each array, so that a long run needs little memory."""
    parts = [np.zeros(0)]  # np.concatenate needs at least one array
    for name in sorted(arrays):
        values = arrays[name]
        stride = values.size // VALUES_PER_ARRAY + 1
        parts.append(values.flat[::stride])
    return np.concatenate(parts, dtype=np.float64)


class RecordingGrid(LocalGrid):
    """Answers the ServerApp's messages with synthetic replies, and records the messages.

    Attributes:
        real: the ClientApp's real reply to each type of message.
    """

    def __init__(self, app: App, run: str, sites: int, attempt: Attempt, accepted: Collection[str]) -> None:
        super().__init__(sites)
        self._accepted = accepted
        self._app = app
        self._run = run
        self._attempt = attempt
        self._setup = read_setup()
        self._context = app.context(FIRST_NODE_ID, self._setup["node_config"])
        self.folder = Path.cwd().parent  # the app may change the working directory

        self._shapes: dict[str, tuple[int, ...]] = {}
        self._polls = 0
        self._polled_at = 0.0
        self._updates: list[tuple[NDArray[np.float64], dict[str, float]]] = []
        self._aggregated: NDArray[np.float64] | None = None
        self._first_training: tuple[Message, Arrays] | None = None
        self._real_update: Arrays = {}
        self._nonzero_integers: set[str] = set()
        self._keeps_integers = False

        self.synthetic = SyntheticReplies(run, sites, attempt, accepted)
        self.rounds = [RecordedRound(results=[])]
        self.facts = AppFacts(dtypes=[], strategies=[], min_sites=0, by_site=[])
        self.real: dict[str, RealReply] = {}
        real_path = self.folder / _REAL_REPLIES_FILE
        if run != "initial" and real_path.exists():  # they take a round of local training
            self.real = read_json(real_path)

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
        self.enter(site, step, round_key, on_new_round=lambda: self._begin_round(model, arrays))

        current = self.rounds[-1]
        if step == "train":
            first_message = current.setdefault("train", message)
        else:
            first_message = current.setdefault("evaluate", message)
        self._record_message(message, arrays, first_message)

        real = self._real_reply(message, arrays)

        if step == "evaluate":
            self._note_integers(arrays)
            result = model.tolist()
            if result not in current["results"]:
                current["results"].append(result)
            return decode(self.synthetic.records(site, self.round, real))

        update = self.synthetic.update(arrays, real)
        records = self.synthetic.records(site, self.round, real)
        self._record_update(arrays, update, scalar_metrics(records))
        return decode(records, update)

    def _record_update(self, base: Arrays, update: Arrays, metrics: dict[str, float]) -> None:
        self._updates.append((sample(update), metrics))
        for name, array in update.items():
            if array.dtype.kind in "iu" and array.any():
                self._nonzero_integers.add(name)

        if "epsilon" not in self.facts:
            precision = {}
            for name, array in update.items():
                precision[name] = np.broadcast_to(_epsilon(array, base[name]), array.shape)
            self.facts["epsilon"] = sample(precision).tolist()

    def _note_integers(self, aggregated: Arrays) -> None:
        """Note whether the integer arrays of the updates have left a trace in an aggregated model."""
        for name in self._nonzero_integers & aggregated.keys():
            if aggregated[name].any():
                self._keeps_integers = True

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
        write_json(self.folder / "strategies.json", self.facts["strategies"])

    def _record_strategy(self, strategy: object) -> None:
        """Record a strategy's classes and its minimum number of nodes, and observe the models that it aggregates."""
        self.facts["strategies"] += [base.__name__ for base in type(strategy).__mro__]

        legacy_minimum = getattr(strategy, "min_fit_clients", 0)  # its name in flwr.server
        minimum = getattr(strategy, "min_train_nodes", legacy_minimum)
        self.facts["min_sites"] = max(self.facts["min_sites"], int(minimum))

        self.synthetic.count_keys.add(getattr(strategy, "weighted_by_key", ""))
        if _is_flower(strategy):
            observe_aggregation(type(strategy), self._on_aggregated)

    def _on_aggregated(self, arrays: Arrays) -> None:
        self._aggregated = sample(arrays)
        self._note_integers(arrays)

    def _begin_round(self, model: NDArray[np.float64], arrays: Arrays) -> None:
        """Record a sampled model as the result of the current round, and as the base of a new round."""
        self._note_integers(arrays)
        self._end_round()
        self._aggregated = None
        if self.round == MAX_ROUNDS:
            fail(f"the ServerApp runs more than {MAX_ROUNDS} rounds")

        self.rounds[-1]["results"].append(model.tolist())
        self.rounds.append(RecordedRound(base=model.tolist(), results=[]))

    def finish(self) -> Recording:
        """End the last round, and return the recording."""
        results = self.rounds[-1]["results"]
        if not results and self._aggregated is not None:  # no message has the last model
            results.append(self._aggregated.tolist())
        self._end_round()

        self.facts["zeroes_integers"] = bool(self._nonzero_integers) and not self._keeps_integers
        self.facts["has_relative_steps"] = self._attempt.has_relative_steps
        if self._attempt.first_index is not None:
            self.facts["kept_integers"] = [key for key in self.synthetic.replaced_integers if key in self._accepted]
        return Recording(**self.facts, rounds=self.rounds, real=self.real, unfinished=[])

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
            if sum(weights):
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

    def _real_reply(self, message: Message, arrays: Arrays) -> RealReply:
        """Return the ClientApp's reply to the first message of this type. ``arrays`` are the message's model."""
        is_training = message_step(message) == "train"
        if is_training and self._first_training is None:
            self._first_training = (message, arrays)
        if message["type"] in self.real:
            return self.real[message["type"]]

        if self._first_training is not None:
            # The ClientApp may fail on a synthetic model, so it gets the initial model, or its own update.
            first_message, initial = self._first_training
            if is_training:
                model = initial
            else:
                if not self._real_update:  # an earlier attempt has trained, but its ``context.state`` is gone
                    self._call_client(first_message, initial)
                model = self._real_update
            arrays = with_dtypes(model, _dtypes_of(arrays))

        self.real[message["type"]] = self._call_client(message, arrays)
        write_json(self.folder / _REAL_REPLIES_FILE, self.real)
        return self.real[message["type"]]

    def _call_client(self, message: Message, sent: Arrays) -> RealReply:
        """Give the ClientApp a message with the model ``sent``, and describe its reply."""
        reply = self._app.call_client(message, decode(message["records"], sent), self._context)
        arrays = sent
        changed = []
        if message_step(message) == "train":
            arrays = arrays_in(reply)
            if _shapes_of(arrays) != self._shapes or len(reply.array_records) != 1:
                fail(
                    "the ClientApp replies with other arrays than the model, which a study can't average; "
                    "use an analysis"
                )
            changed = [name for name, array in arrays.items() if not np.array_equal(array, sent[name])]
            self._real_update = arrays

        return RealReply(
            records=encode(reply),
            dtypes=_dtypes_of(arrays),
            changed=changed,
            has_dropped_arrays=self._app.has_dropped_arrays,
        )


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


def _fail_on_synthetic_replies(error: BaseException, grid: RecordingGrid, *, may_be_write: bool) -> NoReturn:
    """Exit with the ServerApp's error and its remedies. Leave the rounds so far, if other values may avoid it."""
    traceback.print_exception(error)
    failure = locate_failure(error, Path(read_setup()["code"]))
    sentences = [f"the ServerApp fails on synthetic replies, with {failure}"]

    if not isinstance(error, PermissionError):
        sentences += _remedies_for_replies(grid)
        failed = FailedAttempt(
            recording=grid.finish(),
            has_integers=bool(grid.synthetic.replaced_integers),
            is_lookup_error=isinstance(error, LookupError),
        )
        write_json(grid.folder / FAILED_ATTEMPT_FILE, failed)
    if may_be_write:
        sentences.append(ADVICE)
    fail(". ".join(sentences))


def _remedies_for_replies(grid: RecordingGrid) -> list[str]:
    """Return a sentence for each way in which the synthetic replies differ from the real ones."""
    remedies = ["Their arrays and metrics are random, so the app must not rely on a good model"]
    if keys := " or ".join(sorted(grid.synthetic.replaced_texts)):
        remedies.append(f"If it parses their text {keys}, and only logs it, add --accept with that key")
    if keys := " or ".join(sorted(grid.synthetic.replaced_integers)):
        remedies.append(f"If it needs a real value of their integer {keys}, add --accept with that key")
    if any(reply["has_dropped_arrays"] for reply in grid.real.values()):
        remedies.append("If it reads the arrays of an evaluation reply, which stay at the site, use an analysis")
    return remedies


def main(run: str, sites: str, attempt: str = "[]") -> None:
    """Record a run. ``attempt`` has the fields of an ``Attempt``, as JSON."""
    os.environ.setdefault("HF_HUB_OFFLINE", "1")
    os.environ.setdefault("WANDB_MODE", "disabled")
    sys.addaudithook(_deny_network)

    setup = read_setup()
    code = Path(setup["code"])
    plan: PlanSettings = read_plan(code)
    has_intercepted_writes = None  # stays None if the user allows all writes
    if FILE_WRITES not in plan["accepted"]:
        results = Path.cwd() if run == "initial" else Path.cwd().parent
        has_intercepted_writes = protect_files(Path(setup["scratch"]), code, results)

    app = App(plan["run_config"])
    grid = RecordingGrid(app, run, int(sites), Attempt(*json.loads(attempt)), plan["accepted"])
    try:
        app.run_server(grid)
    except Exception as error:
        may_be_write = False
        if has_intercepted_writes is not None and not isinstance(error, ReadOnlyError):
            may_be_write = has_intercepted_writes() or may_be_denied_write(error)

        if grid.round or grid.recipients["evaluate"]:
            _fail_on_synthetic_replies(error, grid, may_be_write=may_be_write)
        if not may_be_write:
            raise
        traceback.print_exception(error)
        fail(f"the ServerApp fails with {locate_failure(error, code)}. {ADVICE}")
    except SystemExit as error:  # such as ``sys.exit("the model has diverged")``
        if error.code and grid.round:
            _fail_on_synthetic_replies(error, grid, may_be_write=False)
        if error.code:
            raise

    if not grid.round:
        fail(NO_TRAINING.format(sites))
    write_json(grid.folder / f"{run}.json", grid.finish())
    exit_now(0)


if __name__ == "__main__":
    main(*sys.argv[1:])
