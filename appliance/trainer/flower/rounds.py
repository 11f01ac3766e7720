"""A training program that does a study's work with its Flower app, by replaying the recorded messages."""

import contextlib
import json
import os
import shutil
import subprocess
import sys
import time
import zlib
from pathlib import Path
from typing import Any, NoReturn

import msgspec
import numpy as np

from appliance.common.errors import NodeGoneError, OperatorError
from appliance.common.ids import start_id
from appliance.protocol.model_metadata import INITIAL_MODEL, STATISTICS_ROUND, TRAINING_ROUND
from appliance.site.client import Site, Work
from appliance.site.connection import RoundOverError
from appliance.site.order_source import STUDY_VARIABLE
from appliance.site.payloads import encode_metrics, to_count
from appliance.site.work_orders import FollowedStudy
from appliance.trainer.flower import exchange_files as files
from appliance.trainer.flower.plan import is_fedavg, read_plan, scalar_metrics
from appliance.trainer.loading.scratch_directory import copy_working_files
from appliance.trainer.programs import bootstrap
from appliance.trainer.programs.failures import Failure
from appliance.trainer.programs.program import exit_failure

POLL_INTERVAL_S = 0.25
_MAX_PROBLEM_LENGTH = 1000

# Created at import time, because msgspec crashes if two threads use a type for the first time concurrently.
_followed_decoder = msgspec.json.Decoder(list[FollowedStudy])


class WorkEndedError(Exception):
    """The node no longer needs the result."""


class FlowerSite:
    """Does a site's work with the ClientApp.

    Round r starts from the model of round r - 1. It therefore sends the evaluation message of round r - 1, and then
    the training message of round r.
    """

    def __init__(self, site: Site, digest: str) -> None:
        self._site = site
        self._digest = digest
        self._setup = bootstrap.read_setup()
        self._scratch = Path(self._setup["scratch"])
        self._plan = read_plan(Path(self._setup["code"]))
        # Flower's FedAvgM applies its step to every array. A study exempts running statistics, so none are declared.
        self._steps_all_arrays = not is_fedavg(self._plan)
        self._problem = ""

    def run(self) -> None:
        statistics = () if self._steps_all_arrays else None
        for work in self._site.work(statistics=statistics):
            self._problem = ""
            with contextlib.suppress(WorkEndedError):
                if work.kind == INITIAL_MODEL:
                    self._submit_initial_model(work)
                elif work.kind == STATISTICS_ROUND:
                    work.submit({}, samples=1)  # an app tells its weight only when it trains
                else:
                    self._do_round(work)

    def _submit_initial_model(self, work: Work) -> None:
        rounds = len(self._plan["rounds"]) - 1
        last = work.study["rounds"]["last"]
        if last is None or last > rounds:
            raise OperatorError(
                f"rounds.last: must be at most {rounds}, as in the app", remedy="see study new --run-config"
            )

        directory = self._scratch / "initial"  # it gets the dataset's links, which may be named like our files
        directory.mkdir(exist_ok=True)
        copy_working_files(Path(self._setup["code"]), directory)
        failure = self._run_module(work, "recording", "initial", self._plan["sites"], cwd=directory)
        shutil.rmtree(directory, ignore_errors=True)  # pinned weights may be large
        if failure is not None:
            self._exit_with(failure)

        arrays = files.read_arrays(self._scratch / "model")
        if self._steps_all_arrays:
            for name, array in arrays.items():
                if array.dtype.kind != "f":
                    arrays[name] = array.astype(np.float32)

        metrics = dict.fromkeys(self._plan["metrics"].values(), 0.0)
        work.submit(arrays, samples=1, metrics=metrics)

    def _do_round(self, work: Work) -> None:
        plan = self._plan
        start = start_id(self._digest, work.order["started_at"])
        number = self._round_number(work)
        folder = files.start_folder(Path(), start).absolute()
        folder.mkdir(exist_ok=True)

        # A round that is repeated starts from the same ``context.state``.
        saved_rounds = [int(path.stem) for path in folder.glob("*.state")]
        earlier_rounds = sorted(saved for saved in saved_rounds if saved < number)
        state = None
        if earlier_rounds:
            state = folder / f"{earlier_rounds[-1]}.state"

        files.write_arrays(self._scratch / "model", work.weights)
        result: dict[str, Any] = {"weights": {}, "samples": self._latest_weight(folder)}

        evaluation: dict[str, Any] = {}
        if "evaluate" in plan["rounds"][number - 1]:
            evaluation = self._evaluate(work, number - 1, state, folder)
            if (self._scratch / "state").exists():  # a ClientApp that fails writes none
                state = self._scratch / "evaluated"
                (self._scratch / "state").replace(state)  # ``_run_once`` deletes the file named "state"

        if work.kind == TRAINING_ROUND:
            metrics = self._send(work, step="train", number=number, state=state, folder=folder)
            if isinstance(metrics, Failure):
                self._exit_with(metrics)
            state = self._scratch / "state"
            result["weights"] = files.read_arrays(self._scratch / "update")
            result["samples"] = _reply_weight(metrics, plan["weight_key"])

        if state is not None and state.parent != folder:  # the ClientApp has written a new state
            shutil.move(state, folder / f"{number}.state")
            for outdated in earlier_rounds[:-1]:
                (folder / f"{outdated}.state").unlink()

        is_final_evaluation = not work.study_round
        if is_final_evaluation:
            marker = bootstrap.wait_marker(self._scratch)
            marker.touch()
            try:
                self._wait_for_server_app(work, start)
            finally:
                marker.unlink()
        work.submit(**result, **evaluation)

    def _evaluate(self, work: Work, number: int, state: Path | None, folder: Path) -> dict[str, Any]:
        """Return the arguments of ``Work.submit`` for an evaluation. After a failure, there are none.

        As in Flower, a site whose evaluation fails still trains.
        """
        reply = self._send(work, step="evaluate", number=number, state=state, folder=folder)
        if isinstance(reply, Failure):
            self._report_failed_evaluation(work, number, str(reply))
            return {}

        metrics = {name: reply.get(key) for key, name in self._plan["metrics"].items()}
        try:
            weight = _reply_weight(reply, self._plan["count_key"])
            samples = to_count(self._plan["count_key"], weight)
            if metrics:  # the node would otherwise reject an invalid metric together with the update
                self._site.ask("PUT", f"/v1/work/{work.number}/metrics", encode_metrics(metrics, samples))
        except (NodeGoneError, RoundOverError):
            pass  # ``submit`` handles these, and sends the metrics again
        except OperatorError as error:
            self._report_failed_evaluation(work, number, str(error))
            return {}
        return {"metrics": metrics, "validation_samples": samples}

    def _report_failed_evaluation(self, work: Work, number: int, reason: str) -> None:
        """Tell this site's operator. The reason may quote data, so it stays at the site."""
        problem = f"the evaluation has failed in round {number} of the study {work.study['name']}: {reason}"
        self._problem = " ".join(problem.split())[:_MAX_PROBLEM_LENGTH]
        print(self._problem, file=sys.stderr, flush=True)  # noqa: T201 - the program's log
        work.progress(0.0, self._problem, kind="evaluation")

    def _exit_with(self, failure: Failure) -> NoReturn:
        bootstrap.failure_path(self._scratch).write_text(json.dumps(failure))
        bootstrap.exit_now(1)

    def _round_number(self, work: Work) -> int:
        """Return the work's round in the study. The final evaluation counts as the round after the last."""
        if work.study_round:
            return work.study_round
        planned_rounds = len(self._plan["rounds"]) - 1
        last_round: int = work.study["rounds"]["last"] or planned_rounds
        return last_round + 1

    def _latest_weight(self, folder: Path) -> float:
        """Return the weight in the latest training reply in ``folder``, or 1 if there is none."""
        replies = list(folder.glob("*.train"))
        if not replies:
            return 1
        latest = max(replies, key=lambda path: int(path.stem))
        metrics = scalar_metrics(files.read_json(latest))
        return metrics.get(self._plan["weight_key"], 1)

    def _send(self, work: Work, step: str, number: int, state: Path | None, folder: Path) -> dict[str, float] | Failure:
        """Send a message to the ClientApp, keep its reply for the follower, and return the reply's metrics."""
        node_id = zlib.crc32(work.site.encode())
        state_path = state or ""
        bootstrap.start_up_marker(self._scratch).touch()
        failure = self._run_module(work, "client", step, number, node_id, state_path, work.number)
        if failure is not None:
            return failure

        reply = files.read_json(self._scratch / "reply")
        files.write_json(folder / f"{number}.{step}", reply)
        return scalar_metrics(reply)

    def _run_module(self, work: Work, module: str, *arguments: object, cwd: Path | None = None) -> Failure | None:
        """Run a module in the app's interpreter, and return its failure, if any.

        A killed process is retried once, so that the site keeps its round.
        """
        command = bootstrap.command(self._setup["python"], f"appliance.trainer.flower.{module}", *arguments)
        status = self._run_once(work, command, cwd)
        if status < 0:
            status = self._run_once(work, command, cwd)

        failure_path = bootstrap.failure_path(self._scratch)
        if failure_path.exists():  # the process has recorded the reason itself
            fields = files.read_json(failure_path)
            failure_path.unlink()
            return Failure(*fields)
        output = "reply" if module == "client" else "model"
        has_succeeded = status == 0 and (self._scratch / output).exists()
        if not has_succeeded:
            return exit_failure(status)
        return None

    def _run_once(self, work: Work, command: list[str], cwd: Path | None) -> int:
        """Run a command, and return its exit status, which is negative for a signal. Raises WorkEndedError."""
        for name in ("reply", "state"):
            (self._scratch / name).unlink(missing_ok=True)

        with subprocess.Popen(command, cwd=cwd) as process:  # noqa: S603 - approved code
            while process.poll() is None:
                with contextlib.suppress(subprocess.TimeoutExpired):
                    process.wait(POLL_INTERVAL_S)
                ending = work.progress(0.0, self._problem, kind="evaluation")
                if ending:
                    process.kill()
                    raise WorkEndedError
        return process.returncode

    def _wait_for_server_app(self, work: Work, start: str) -> None:
        """Delay the final evaluation until the ServerApp has seen all rounds: a finished study can't be paused."""
        progress = files.server_folder(Path(), start) / files.PROGRESS_FILE
        while True:
            ending = work.progress(0.0, self._problem, kind="evaluation")
            if ending:
                raise WorkEndedError

            with contextlib.suppress(OperatorError):
                rounds = self._count_followed_rounds(start)
                if not rounds:
                    return
                if progress.exists() and files.read_json(progress) >= rounds:
                    return
            time.sleep(POLL_INTERVAL_S)

    def _count_followed_rounds(self, start: str) -> int:
        """Return the number of models that the ServerApp must see, or 0 if this site does not run the ServerApp."""
        studies = _followed_decoder.decode(self._site.ask("GET", "/v1/server-apps"))
        for study in studies:
            if study.id == start:
                return len(study.rounds)
        return 0


def _reply_weight(metrics: dict[str, float], key: str) -> float:
    """Return the metric that weights a reply, or 1 if ``key`` is empty. Raises OperatorError."""
    if not key:
        return 1
    if key not in metrics:
        raise OperatorError(f"the ClientApp's reply has no metric {key}, which weights it")
    return metrics[key]


if __name__ == "__main__":
    with Site() as node:
        _, _, study_digest = os.environ[STUDY_VARIABLE].partition("@")
        FlowerSite(node, study_digest).run()
