"""Runs the ServerApp on a study's committed models, and fails if it sends anything else than the sites have received.

Each reply has the arrays from which the ServerApp computes the committed model, and the pooled evaluation metrics.
Its other values are this site's own.
"""

import http.client
import json
import os
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np

from appliance.system.unix_sockets import UnixConnection
from appliance.trainer.flower import exchange_files as files
from appliance.trainer.flower.app import FIRST_NODE_ID, App, LocalGrid, arrays_in, decode, encode, serialize
from appliance.trainer.flower.plan import ALL_SITES, Message, Records, differing_keys, metric_items, read_plan
from appliance.trainer.programs.bootstrap import exit_now, fail, read_setup

POLL_INTERVAL_S, REQUEST_TIMEOUT_S = 0.25, 60.0
MISSING_MODEL_TIMEOUT_S = 600.0
"""The time for a node that was away to download a committed model from its peers."""
TOLERANCE = 1e-4
"""The largest difference from a committed array, relative to its largest value."""


class FollowingGrid(LocalGrid):
    def __init__(self, start_id: str) -> None:
        setup = read_setup()
        self.plan = read_plan(Path(setup["code"]))
        super().__init__(self.plan["sites"])
        self.app, self._id = App(self.plan["run_config"]), start_id
        self._context = self.app.context(FIRST_NODE_ID, setup["node_config"])
        self._folder = Path.cwd()  # the app may change the working directory
        self._own: dict[str, Records] = {}
        self._committed: tuple[int, files.Arrays] = -1, {}
        self._previous: files.Arrays = {}
        self._update: dict[str, Any] = {}

    def answer(self, site: int, message: Message, content: Any) -> Any:
        step = message["type"].partition(".")[0]
        if step not in self.recipients:
            if self.round:
                fail(f"in round {self.round}, it sends a {message['type']} message")
            return self.app.call_client(message, content, self._context)
        self.enter(site, step, message["group"], self.end_round)
        rounds, arrays = self.plan["rounds"], arrays_in(content)
        if self.round >= len(rounds) or step not in rounds[self.round]:
            fail(f"in round {self.round}, it sends a {step} message that the sites did not receive")
        if keys := differing_keys(message, rounds[self.round][step]).difference(self.plan["accepted"]):
            fail(f"in round {self.round}, it sends another {min(keys)} than the sites received")
        if (number := self.round - (step == "train")) > 0:  # it draws its own initial model
            self._compare(arrays, number)
        if step == "evaluate":
            metrics = self._wait_for(self.round, lambda each: each["metrics"] is not None)["metrics"]
            records = self._own_reply(message, content)
            for name, key in metric_items(records):
                records[name][1][key] = metrics.get(self.plan["metrics"].get(key), records[name][1][key])
            return decode(records)
        if len(self.recipients[step]) == 1:
            self._update = serialize(self._invert_step(arrays))
        return decode(self._own_reply(message, content), self._update)

    def end_round(self) -> None:
        if self.round and len(self.recipients["train"]) < self.sites and ALL_SITES not in self.plan["accepted"]:
            fail(f"in round {self.round}, it trains at only {len(self.recipients['train'])} of {self.sites} sites")

    def _compare(self, arrays: files.Arrays, number: int) -> None:
        for name, committed in self._model(number).items():
            values = arrays.get(name, committed)
            is_float = values.dtype.kind == "f"
            precision = max(TOLERANCE, 16 * float(np.finfo(values.dtype).eps)) if is_float else 0.0
            scale = max(abs(each).max(initial=0) for each in (committed, self._previous.get(name, committed)))
            if (
                values.shape != committed.shape
                or not (abs(values - committed) <= precision * scale + (not is_float)).all()
            ):
                fail(f"after round {number}, its array {name} differs from the committed model")

    def _invert_step(self, base: files.Arrays) -> files.Arrays:
        """Return the mean for which the ServerApp's step, from its own models, ends at the committed one."""
        target, previous, self._previous = self._model(self.round), self._previous or base, base
        rate, momentum = self.plan["server_learning_rate"], self.plan["momentum"]
        mean = {}
        for name, values in base.items():
            start = values.astype(np.float64)
            change = (target[name] - start - momentum * (start - previous[name])) / rate
            mean[name] = np.asarray(start + change, values.dtype if values.dtype.kind == "f" else np.float64)
        return mean

    def _own_reply(self, message: Message, content: Any) -> Records:
        """Return this site's reply in this round, or else its latest."""
        step = message["type"].partition(".")[0]
        if (path := files.start_folder(self._folder.parent, self._id) / f"{self.round}.{step}").exists():
            self._own[step] = files.read_json(path)
        elif step not in self._own:
            copy = decode(encode(content, with_arrays=True))
            self._own[step] = encode(self.app.call_client(message, copy, self._context))
        return self._own[step]

    def _model(self, number: int) -> files.Arrays:
        deadline = None
        while self._committed[0] != number:
            if content := _get(f"/v1/models/{self._wait_for(number, lambda _: True)['model']}"):
                self._committed = number, files.parse_arrays(content)
            elif time.monotonic() > (deadline := deadline or time.monotonic() + MISSING_MODEL_TIMEOUT_S):
                fail(f"this node was away in round {number}, and has not got that model from its peers")
            else:
                time.sleep(POLL_INTERVAL_S)
        return self._committed[1]

    def _wait_for(self, number: int, is_ready: Callable[[Any], bool]) -> Any:
        """Return a ``FollowedRound``. The trainer ends this process if the study is deleted."""
        seen = 0
        while True:
            for study in (each for each in json.loads(_get("/v1/server-apps") or "[]") if each["id"] == self._id):
                if number < len(study["rounds"]) and is_ready(study["rounds"][number]):
                    return study["rounds"][number]
                if study["is_finished"]:
                    exit_now(files.STUDY_ENDED_STATUS)
                if seen != len(study["rounds"]):
                    files.write_json(self._folder / files.PROGRESS_FILE, seen := len(study["rounds"]))
            time.sleep(POLL_INTERVAL_S)


def _get(path: str) -> bytes:
    """Return a response of the site API; empty if the node is down or does not have it."""
    connection = UnixConnection(Path(os.environ["P2PFL_SITE"]), REQUEST_TIMEOUT_S)
    try:
        connection.request("GET", path)
        response = connection.getresponse()
        return response.read() if response.status == http.client.OK else b""
    except (OSError, http.client.HTTPException):
        return b""
    finally:
        connection.close()


def main(start_id: str) -> None:
    grid = FollowingGrid(start_id)
    grid.app.run_server(grid)
    grid.end_round()
    if grid.round < len(grid.plan["rounds"]) - 1:
        fail(f"it ends after round {grid.round}, and the study has more")


if __name__ == "__main__":
    main(*sys.argv[1:])
