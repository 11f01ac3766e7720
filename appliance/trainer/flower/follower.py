"""Runs the ServerApp on a study's committed models, and fails if it sends anything else than the sites have received.

Each reply has the arrays from which the ServerApp computes the committed model, and the pooled evaluation metrics.
Its other values are this site's own.
"""

import http.client
import json
import os
import sys
import time
from pathlib import Path
from typing import Any, TypedDict

import numpy as np

from appliance.system.unix_sockets import UnixConnection
from appliance.trainer.flower import exchange_files as files
from appliance.trainer.flower.app import (
    FIRST_NODE_ID,
    App,
    LocalGrid,
    arrays_in,
    copy_content,
    decode,
    encode,
    serialize,
)
from appliance.trainer.flower.plan import (
    ALL_SITES,
    Message,
    Records,
    differing_keys,
    message_step,
    metric_items,
    read_plan,
)
from appliance.trainer.programs.bootstrap import exit_now, fail, read_setup

POLL_INTERVAL_S = 0.25
REQUEST_TIMEOUT_S = 60.0
MISSING_MODEL_TIMEOUT_S = 600.0
"""The time for a node that was away to download a committed model from its peers."""
TOLERANCE = 1e-4
"""The largest difference from a committed array, relative to its largest value."""


class _FollowedRound(TypedDict):
    """The keys that the follower reads of ``work_orders.FollowedRound``. The app's interpreter may lack msgspec."""

    model: str
    metrics: dict[str, float] | None


class _FollowedStudy(TypedDict):
    """The keys that the follower reads of ``work_orders.FollowedStudy``."""

    id: str
    is_finished: bool
    rounds: list[_FollowedRound]


class FollowingGrid(LocalGrid):
    """Answers the ServerApp's messages from the committed rounds of one start of a study."""

    def __init__(self, start_id: str) -> None:
        setup = read_setup()
        self.plan = read_plan(Path(setup["code"]))
        super().__init__(self.plan["sites"])
        self.app = App(self.plan["run_config"])
        self._id = start_id
        self._context = self.app.context(FIRST_NODE_ID, setup["node_config"])
        self._folder = Path.cwd()  # the app may change the working directory

        self._own_replies: dict[str, Records] = {}
        self._committed_round = -1
        self._committed_model: files.Arrays = {}
        self._previous_base: files.Arrays = {}
        self._update: dict[str, Any] = {}

    def answer(self, site: int, message: Message, content: Any) -> Any:
        step = message_step(message)
        if step not in ("train", "evaluate"):
            if self.round:
                fail(f"in round {self.round}, it sends a {message['type']} message")
            return self.app.call_client(message, content, self._context)

        self.enter(site, step, round_key=message["group"], on_new_round=self.end_round)
        arrays = arrays_in(content)
        self._require_planned_message(message, step)

        # A training message has the model of the previous round.
        model_round = self.round - 1 if step == "train" else self.round
        if model_round > 0:  # the ServerApp draws its own initial model
            self._require_committed_model(arrays, model_round)

        if step == "evaluate":
            return decode(self._evaluation_reply(message, content))

        is_first_recipient = len(self.recipients["train"]) == 1
        if is_first_recipient:
            self._update = serialize(self._invert_step(arrays))
        return decode(self._own_reply(message, content), self._update)

    def end_round(self) -> None:
        """Fail if the ServerApp has sampled clients in this round, unless the user has accepted that."""
        if not self.round:
            return
        trained = len(self.recipients["train"])
        if trained < self.sites and ALL_SITES not in self.plan["accepted"]:
            fail(f"in round {self.round}, it trains at only {trained} of {self.sites} sites")

    def _require_planned_message(self, message: Message, step: str) -> None:
        """Fail unless the sites received the same message in this round."""
        rounds = self.plan["rounds"]
        if self.round >= len(rounds) or step not in rounds[self.round]:
            fail(f"in round {self.round}, it sends a {step} message that the sites did not receive")

        differing = differing_keys(message, rounds[self.round][step])
        if unaccepted := differing.difference(self.plan["accepted"]):
            fail(f"in round {self.round}, it sends another {min(unaccepted)} than the sites received")

    def _require_committed_model(self, arrays: files.Arrays, number: int) -> None:
        """Fail if the arrays differ from the committed model of round ``number`` by more than rounding errors."""
        for name, committed in self._model(number).items():
            values = arrays.get(name, committed)
            previous = self._previous_base.get(name, committed)
            scale = max(abs(committed).max(initial=0), abs(previous).max(initial=0))
            if values.dtype.kind == "f":
                machine_epsilon = float(np.finfo(values.dtype).eps)
                relative_tolerance = max(TOLERANCE, 16 * machine_epsilon)
                absolute_tolerance = 0
            else:
                relative_tolerance = 0.0
                absolute_tolerance = 1
            tolerance = relative_tolerance * scale + absolute_tolerance

            is_close = values.shape == committed.shape and np.all(abs(values - committed) <= tolerance)
            if not is_close:
                fail(f"after round {number}, its array {name} differs from the committed model")

    def _invert_step(self, base: files.Arrays) -> files.Arrays:
        """Return the mean of the updates for which the ServerApp steps from ``base`` to the committed model."""
        target = self._model(self.round)
        previous = self._previous_base or base
        self._previous_base = base
        rate = self.plan["server_learning_rate"]
        momentum = self.plan["momentum"]

        mean = {}
        for name, values in base.items():
            start = values.astype(np.float64)
            # FedAvgM computes target = start + rate * change + momentum * (start - previous).
            change = (target[name] - start - momentum * (start - previous[name])) / rate
            dtype = values.dtype if values.dtype.kind == "f" else np.float64
            mean[name] = np.asarray(start + change, dtype)
        return mean

    def _evaluation_reply(self, message: Message, content: Any) -> Records:
        """Return this site's reply to an evaluation, with the pooled value of each metric that the study has."""
        evaluated_round = self._wait_for_round(self.round, needs_metrics=True)
        pooled = evaluated_round["metrics"] or {}

        records = self._own_reply(message, content)
        for record_name, key in metric_items(records):
            metric = self.plan["metrics"].get(key)
            if metric in pooled:
                _, items = records[record_name]
                items[key] = pooled[metric]
        return records

    def _own_reply(self, message: Message, content: Any) -> Records:
        """Return this site's reply in this round, or else its latest reply. Without any, call the ClientApp."""
        step = message_step(message)
        path = files.start_folder(self._folder.parent, self._id) / f"{self.round}.{step}"
        if path.exists():
            self._own_replies[step] = files.read_json(path)
        elif step not in self._own_replies:
            reply = self.app.call_client(message, copy_content(content), self._context)
            self._own_replies[step] = encode(reply)
        return self._own_replies[step]

    def _model(self, number: int) -> files.Arrays:
        """Return the committed model of round ``number``, once the node has it."""
        deadline = None
        while self._committed_round != number:
            digest = self._wait_for_round(number)["model"]
            if content := _get(f"/v1/models/{digest}"):
                self._committed_model = files.parse_arrays(content)
                self._committed_round = number
                break

            now = time.monotonic()
            if deadline is None:
                deadline = time.monotonic() + MISSING_MODEL_TIMEOUT_S
            if now > deadline:
                fail(f"this node was away in round {number}, and has not got that model from its peers")
            time.sleep(POLL_INTERVAL_S)
        return self._committed_model

    def _wait_for_round(self, number: int, *, needs_metrics: bool = False) -> _FollowedRound:
        """Return a round once it is committed and, with ``needs_metrics``, evaluated.

        Exits if the study finishes before that. The trainer ends this process if the study is deleted.
        """
        rounds_seen = 0
        while True:
            studies: list[_FollowedStudy] = json.loads(_get("/v1/server-apps") or "[]")
            for study in studies:
                if study["id"] != self._id:
                    continue

                rounds = study["rounds"]
                if number < len(rounds):
                    is_pending = needs_metrics and rounds[number]["metrics"] is None
                    if not is_pending:
                        return rounds[number]

                if study["is_finished"]:
                    exit_now(files.STUDY_ENDED_STATUS)
                if rounds_seen != len(rounds):
                    rounds_seen = len(rounds)
                    files.write_json(self._folder / files.PROGRESS_FILE, rounds_seen)
            time.sleep(POLL_INTERVAL_S)


def _get(path: str) -> bytes:
    """Return a response of the site API; empty if the node is down or does not have it."""
    connection = UnixConnection(Path(os.environ["P2PFL_SITE"]), REQUEST_TIMEOUT_S)
    try:
        connection.request("GET", path)
        response = connection.getresponse()
        if response.status != http.client.OK:
            return b""
        return response.read()
    except (OSError, http.client.HTTPException):
        return b""
    finally:
        connection.close()


def main(start_id: str) -> None:
    grid = FollowingGrid(start_id)
    grid.app.run_server(grid)
    grid.end_round()

    last_round = len(grid.plan["rounds"]) - 1
    if grid.round < last_round:
        fail(f"it ends after round {grid.round}, and the study has more")


if __name__ == "__main__":
    main(*sys.argv[1:])
