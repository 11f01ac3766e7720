"""Runs the ServerApp on a study's committed models, and fails if it sends anything else than the sites have received.

Each reply has the arrays from which the ServerApp computes the committed model, and the numbers that its site has
shared (``site_replies``).
"""

import http.client
import json
import os
import sys
import time
import traceback
from pathlib import Path
from typing import Any, NoReturn, TypedDict

import numpy as np
from flwr.app import Error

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
    read_plan,
)
from appliance.trainer.flower.site_replies import (
    UNKNOWN_WEIGHT,
    Evaluation,
    Gaps,
    fill_reply,
    may_have_few_examples,
    planned_evaluation_reply,
    shared_values,
)
from appliance.trainer.programs.bootstrap import exit_now, fail, read_setup

POLL_INTERVAL_S = 0.25
REQUEST_TIMEOUT_S = 60.0
MISSING_MODEL_TIMEOUT_S = 600.0
"""The time for a node that was away to download a committed model from its peers."""
TOLERANCE = 1e-4
"""The largest difference from a committed array, relative to its largest value."""
_UNKNOWN_ERROR_CODE = 0


class _FollowedRound(TypedDict):
    """The keys that the follower reads of ``work_orders.FollowedRound``. The app's interpreter may lack msgspec."""

    model: str
    metrics: dict[str, float] | None
    absent: list[str]
    weights: dict[str, int] | None
    evaluations: dict[str, Evaluation | None] | None


class _FollowedStudy(TypedDict):
    """The keys that the follower reads of ``work_orders.FollowedStudy``."""

    id: str
    is_finished: bool
    rounds: list[_FollowedRound]
    sites: list[str]


class FollowingGrid(LocalGrid):
    """Answers the ServerApp's messages from the committed rounds of one start of a study.

    Its nodes are the study's sites in the order of their names, and then the sites that have joined later.
    """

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

        self._site_names: list[str] = []
        self._gaps = Gaps()
        self._remarks: files.Remarks | None = None
        self._save_remarks()
        self._seen_reports: dict[str, Any] = {}
        if (self._folder / files.REPORTS_FILE).exists():
            self._seen_reports = files.read_json(self._folder / files.REPORTS_FILE)

        # The ServerApp begins by asking which nodes there are.
        self._current_round = self._wait_for_round(0)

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
            shared = self._shared_evaluation(site)
            return self._reply(site, shared, message, content)

        is_first_recipient = len(self.recipients["train"]) == 1
        if is_first_recipient:
            self._current_round = self._wait_for_round(self.round)
            self._update = serialize(self._invert_step(arrays))
        shared = self._shared_weight(site)
        return self._reply(site, shared, message, content)

    def end_round(self) -> None:
        """Fail if the ServerApp has sampled clients in this round, unless the user has accepted that."""
        if not self.round:
            return
        trained = len(self.recipients["train"])
        if trained < self.plan["sites"] and ALL_SITES not in self.plan["accepted"]:
            fail(f"in round {self.round}, it trains at only {trained} of {self.sites} sites")

        asked = {self._site_name(site) for site in self.recipients["train"]}
        weights = self._current_round["weights"] or {}
        self._gaps.unasked_sites.update(name for name in weights if name not in asked)
        self._save_remarks()

    def excuse_failure(self) -> None:
        """Keep the study from being paused by the failure that follows, if a gap in the replies may be its cause."""
        self._save_remarks(may_pause=not self._gaps.may_break_app)

    def fail_without_result(self, reason: str) -> NoReturn:
        """Fail because the ServerApp has given up, as it may if it takes NaN for a diverged site."""
        self.excuse_failure()
        fail(reason)

    def _save_remarks(self, *, may_pause: bool = True) -> None:
        remarks = files.Remarks(notes=self._gaps.describe(), may_pause=may_pause)
        if remarks != self._remarks:
            files.write_json(self._folder / files.REMARKS_FILE, remarks)
            self._remarks = remarks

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
            if is_close:
                continue

            reason = f"after round {number}, its array {name} differs from the committed model"
            has_skipped_round = np.array_equal(values, previous)
            if has_skipped_round or np.isnan(values).any():
                self.fail_without_result(reason)
            fail(reason)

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

    def _site_name(self, site: int) -> str | None:
        """Return the name of a node; None if the study has fewer sites than the plan."""
        return self._site_names[site] if site < len(self._site_names) else None

    def _shared_weight(self, site: int) -> dict[str, float] | None:
        """Return the numbers that a site has shared of this round's training; None if it did not train."""
        name = self._site_name(site)
        trained = self._current_round
        weights = trained["weights"]
        key = self.plan["weight_key"]

        has_trained = name is not None and name not in trained["absent"]
        if weights is not None:
            has_trained = name in weights
            if name is not None and has_trained:
                return {key: weights[name]}

        # A ServerApp that samples might get nothing but errors, although the other sites have trained.
        if not has_trained and ALL_SITES not in self.plan["accepted"]:
            return None
        if key:
            self._gaps.has_unknown_weights = True
        return {key: UNKNOWN_WEIGHT}

    def _shared_evaluation(self, site: int) -> dict[str, float] | None:
        """Return the numbers that a site has shared of this round's evaluation; None if it did not evaluate."""
        is_first_recipient = len(self.recipients["evaluate"]) == 1
        if is_first_recipient:
            self._current_round = self._wait_for_round(self.round, needs_metrics=True)
        evaluations = self._current_round["evaluations"]
        name = self._site_name(site)
        if name is None:
            return None

        if evaluations is not None:
            if name not in evaluations:
                return None
            if evaluation := evaluations[name]:
                return shared_values(evaluation, self.plan)

            shared = {other: each for other, each in evaluations.items() if each}
            if not may_have_few_examples(name, self._current_round["weights"] or {}, shared):
                return None

        self._gaps.unknown_sites.add(name)
        return {}

    def _reply(self, site: int, shared: dict[str, float] | None, message: Message, content: Any) -> Any:
        """Return the content of a reply with a site's shared numbers, or an error if ``shared`` is None."""
        step = message_step(message)
        if shared is None:
            name = self._site_name(site) or "a site that the study lacks"
            self._gaps.failed_sites.setdefault(step, set()).add(name)
            reply = Error(_UNKNOWN_ERROR_CODE, f"the study has no result of {name} for this message")
        else:
            own = self._own_reply(message, content)
            records = fill_reply(own, shared, step, self.plan["accepted"], self._gaps)
            if step == "train":
                reply = decode(records, self._update)
            else:
                reply = decode(_without_arrays(records))

        self._save_remarks()
        return reply

    def _own_reply(self, message: Message, content: Any) -> Records:
        """Return this site's reply in this round, or else its latest reply. Without any, call the ClientApp."""
        step = message_step(message)
        path = files.start_folder(self._folder.parent, self._id) / f"{self.round}.{step}"
        if path.exists():
            self._own_replies[step] = files.read_json(path)
        elif step not in self._own_replies:
            self._own_replies[step] = self._call_client(message, content)
        return self._own_replies[step]

    def _call_client(self, message: Message, content: Any) -> Records:
        try:
            reply = self.app.call_client(message, copy_content(content), self._context)
        except Exception:
            if message_step(message) == "train":
                self.excuse_failure()
                raise
            traceback.print_exc()
            return planned_evaluation_reply(message, self.plan)
        return encode(reply)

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
                self._restore_reports(rounds)
                if number < len(rounds):
                    is_pending = needs_metrics and rounds[number]["metrics"] is None
                    if not is_pending:
                        self._add_sites(study["sites"], rounds[number])
                        return rounds[number]

                if study["is_finished"]:
                    exit_now(files.STUDY_ENDED_STATUS)
                if rounds_seen != len(rounds):
                    rounds_seen = len(rounds)
                    files.write_json(self._folder / files.PROGRESS_FILE, rounds_seen)
            time.sleep(POLL_INTERVAL_S)

    def _restore_reports(self, rounds: list[_FollowedRound]) -> None:
        """Store the reports that are new, and fill in those that the node has dropped since."""
        seen = dict(self._seen_reports)
        for number, round_ in enumerate(rounds):
            key = f"{number} {round_['model']}"
            weights, evaluations = seen.get(key, (None, None))
            round_["weights"] = round_["weights"] or weights
            round_["evaluations"] = round_["evaluations"] or evaluations
            seen[key] = [round_["weights"], round_["evaluations"]]

        if seen != self._seen_reports:
            files.write_json(self._folder / files.REPORTS_FILE, seen)
            self._seen_reports = seen

    def _add_sites(self, initial_sites: list[str], round_: _FollowedRound) -> None:
        """Give each new site a node. Beyond the planned nodes, the ServerApp sees it when it next asks for them."""
        weights = round_["weights"] or {}
        evaluations = round_["evaluations"] or {}
        for name in [*initial_sites, *sorted(weights), *sorted(evaluations)]:
            if name not in self._site_names:
                self._site_names.append(name)
        self.sites = max(self.sites, len(self._site_names))


def _without_arrays(records: Records) -> Records:
    return {name: (kind, items) for name, (kind, items) in records.items() if kind != "ArrayRecord"}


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
    try:
        grid.app.run_server(grid)
    except BaseException:
        grid.excuse_failure()
        raise
    grid.end_round()

    last_round = len(grid.plan["rounds"]) - 1
    if grid.round < last_round:
        grid.fail_without_result(f"it ends after round {grid.round}, and the study has more")


if __name__ == "__main__":
    main(*sys.argv[1:])
