"""Flower's XGBoost bagging on limited links, without TLS. Its server shares the link of the first site."""

import json
from pathlib import Path

import numpy as np

from appliance.common.errors import OperatorError
from appliance.demo.cluster_checks import wait_until
from appliance.protocol.settings import Rounds
from bench.peers.environments import Environment
from bench.peers.flower import VERSION
from bench.peers.programs import Programs
from bench.real_cluster import POLL_INTERVAL_S
from bench.synthetic_cluster import temporary_programs
from bench.trees.runs import SITES, StudyRun, network, read_sent_bytes

XGBOOST_VERSION = "3.2.0"
ENVIRONMENT = Environment(
    "flower-xgboost", (f"flwr=={VERSION}", f"xgboost-cpu=={XGBOOST_VERSION}"), "import flwr, xgboost", has_torch=False
)
EXAMPLE_LEARNING_RATE = 0.1
LEARNING_RATES = {"flower": EXAMPLE_LEARNING_RATE, "flower-scaled": EXAMPLE_LEARNING_RATE / SITES}
"""By run. The second is the option ``scaled-lr`` of Flower's example ``xgboost-comprehensive``."""
PORT = 8000
_APP = "bench.peers.foreign.xgboost_flower"


def run_study(
    rows: Path, learning_rate: float, rounds: Rounds, timeout_s: float, logs: Path | None
) -> tuple[StudyRun, dict[str, np.ndarray]]:
    """Train with the early stopping of ``rounds``. Also return the best model's predictions, by part of the rows.

    ``rows`` is a directory with a file ``siteN.npz`` for each site.
    """
    with network() as sites, temporary_programs(logs) as programs:
        home = {"FLWR_HOME": str(programs.directory / "home")}
        server = sites[0]
        address = f"{server.address}:{PORT}"

        def is_listening() -> bool:
            _check(programs)
            return bool(server.run("ss", "--no-header", "--listening", "--tcp", f"sport = :{PORT}"))

        def has_ended() -> bool:
            _check(programs)
            return "server" not in programs.alive()

        before = read_sent_bytes(sites)
        command = _command("server", address, SITES, rounds.last, rounds.patience)
        programs.start("server", *server.command(*command), **home)
        wait_until(is_listening, "Flower's server", timeout_s, POLL_INTERVAL_S)
        for site in sites:
            command = _command("client", address, rows / f"site{site.index}.npz", learning_rate)
            programs.start(f"client{site.index}", *site.command(*command), **home)
        wait_until(has_ended, "the end of Flower's run", timeout_s, POLL_INTERVAL_S)
        after = read_sent_bytes(sites)

        programs.run("predict", *_command("predict", *(rows / f"site{site.index}.npz" for site in sites)))
        _check(programs)
        report = json.loads((programs.directory / "report.json").read_text())
        with np.load(programs.directory / "predictions.npz") as file:
            predictions = dict(file)

    sent_bytes = [end - start for start, end in zip(before, after, strict=True)]
    return StudyRun(**report, sent_bytes=sent_bytes), predictions


def _command(module: str, *arguments: object) -> list[str]:
    return [ENVIRONMENT.program("python"), "-m", f"{_APP}.{module}", *map(str, arguments)]


def _check(programs: Programs) -> None:
    if failure := programs.failure():
        raise OperatorError(failure)
