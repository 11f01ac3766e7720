"""A training program that does a study's work with its Flower app, by replaying the recorded messages."""

import contextlib
import os
import shutil
import subprocess
import time
import zlib
from pathlib import Path
from typing import Any

import numpy as np

from appliance.common.errors import OperatorError
from appliance.site.client import Site, Work
from appliance.site.order_source import STUDY_VARIABLE
from appliance.site.work_orders import start_id
from appliance.trainer.flower import exchange_files as files
from appliance.trainer.flower.plan import read_plan, scalar_metrics
from appliance.trainer.programs import bootstrap
from appliance.trainer.programs.program import describe_exit
from appliance.trainer.programs.runner import POLL_INTERVAL_S, followed_decoder


class WorkEndedError(Exception):
    """The node no longer needs the result."""


class FlowerSite:
    """Round r sends the evaluation message of round r - 1, whose model it has, and then its own training message."""

    def __init__(self, site: Site, digest: str) -> None:
        self._site, self._digest, self._setup = site, digest, bootstrap.read_setup()
        self._scratch, self._plan = Path(self._setup["scratch"]), read_plan(Path(self._setup["code"]))
        # Flower's FedAvgM steps every array, and a study only its parameters.
        self._steps_all = (self._plan["server_learning_rate"], self._plan["momentum"]) != (1, 0)

    def run(self) -> None:
        for work in self._site.work(statistics=() if self._steps_all else None):
            with contextlib.suppress(WorkEndedError):
                if work.kind == "first":
                    self._submit_initial_model(work)
                elif work.kind == "describe":
                    work.submit({}, samples=1)  # an app tells its weight only when it trains
                else:
                    self._do_round(work)

    def _submit_initial_model(self, work: Work) -> None:
        rounds, last = len(self._plan["rounds"]) - 1, work.study["rounds"]["last"]
        if last is None or last > rounds:
            raise OperatorError(f"rounds.last: must be at most {rounds}, as in the app; see study new --run-config")
        self._call(work, "recording", "initial", self._plan["sites"], cwd=self._scratch)
        arrays = files.read_arrays(self._scratch / "model")
        if self._steps_all:
            arrays = {
                name: each if each.dtype.kind == "f" else each.astype(np.float32) for name, each in arrays.items()
            }
        work.submit(arrays, samples=1, metrics=dict.fromkeys(self._plan["metrics"].values(), 0.0))

    def _do_round(self, work: Work) -> None:
        plan, start = self._plan, start_id(self._digest, work.order["started_at"])
        number = work.study_round or (work.study["rounds"]["last"] or len(plan["rounds"]) - 1) + 1
        folder = files.start_folder(Path(), start).absolute()
        folder.mkdir(exist_ok=True)
        # A round that is repeated starts from the same ``context.state``.
        earlier = sorted(int(path.stem) for path in folder.glob("*.state") if int(path.stem) < number)
        state = folder / f"{earlier[-1]}.state" if earlier else None
        files.write_arrays(self._scratch / "model", work.weights)
        result: dict[str, Any] = {"weights": {}, "samples": 1}
        if trained := max(folder.glob("*.train"), key=lambda path: int(path.stem), default=None):
            result["samples"] = scalar_metrics(files.read_json(trained)).get(plan["weight_key"], 1)
        if "evaluate" in plan["rounds"][number - 1]:
            values, state = self._send(work, "evaluate", number - 1, state, folder), self._scratch / "evaluated"
            (self._scratch / "state").replace(state)
            result["metrics"] = {name: values.get(key) for key, name in plan["metrics"].items()}
            result["validation_samples"] = _count(values, plan["count_key"])
        if work.kind == "train":
            values, state = self._send(work, "train", number, state, folder), self._scratch / "state"
            result["weights"] = files.read_arrays(self._scratch / "update")
            result["samples"] = _count(values, plan["weight_key"])
        if state is not None and state.parent != folder:
            shutil.move(state, folder / f"{number}.state")
            for old in earlier[:-1]:
                (folder / f"{old}.state").unlink()
        if not work.study_round:
            self._wait_for_server_app(work, start)
        work.submit(**result)

    def _send(self, work: Work, step: str, number: int, state: Path | None, folder: Path) -> dict[str, float]:
        """Send a message to the ClientApp, keep its reply for the follower, and return its metrics."""
        self._call(work, "client", step, number, zlib.crc32(work.site.encode()), state or "")
        reply = files.read_json(self._scratch / "reply")
        files.write_json(folder / f"{number}.{step}", reply)
        return scalar_metrics(reply)

    def _call(self, work: Work, module: str, *arguments: object, cwd: Path | None = None) -> None:
        """Run a module in the app's interpreter. A killed one is retried once, so that the site keeps its round."""
        command = bootstrap.command(self._setup["python"], f"appliance.trainer.flower.{module}", *arguments)
        for _ in range(2):
            for name in ("reply", "state"):
                (self._scratch / name).unlink(missing_ok=True)
            with subprocess.Popen(command, cwd=cwd) as process:  # noqa: S603 - approved code
                while process.poll() is None:
                    with contextlib.suppress(subprocess.TimeoutExpired):
                        process.wait(POLL_INTERVAL_S)
                    if work.progress(0.0):
                        process.kill()
                        raise WorkEndedError
            if process.returncode >= 0:
                break
        if bootstrap.failure_path(self._scratch).exists():
            bootstrap.exit_now(1)
        if process.returncode or not (self._scratch / ("reply" if module == "client" else "model")).exists():
            bootstrap.fail(describe_exit(process.returncode))

    def _wait_for_server_app(self, work: Work, start: str) -> None:
        """Delay the final evaluation until the ServerApp has seen all rounds: a finished study can't be paused."""
        progress = files.server_folder(Path(), start) / files.PROGRESS_FILE
        while not work.progress(0.0):
            with contextlib.suppress(OperatorError):
                studies = followed_decoder.decode(self._site.ask("GET", "/v1/server-apps"))
                rounds = next((len(each.rounds) for each in studies if each.id == start), 0)
                if not rounds or (progress.exists() and files.read_json(progress) >= rounds):
                    return
            time.sleep(POLL_INTERVAL_S)
        raise WorkEndedError


def _count(values: dict[str, float], key: str) -> float:
    if key and key not in values:
        raise OperatorError(f"the ClientApp's reply has no metric {key}, which weights it")
    return values[key] if key else 1


if __name__ == "__main__":
    with Site() as node:
        FlowerSite(node, os.environ[STUDY_VARIABLE].partition("@")[2]).run()
