"""``run --all`` runs a whole cluster in one terminal, and Ctrl-C stops all of it."""

import signal
import subprocess
from pathlib import Path

import pytest

from appliance.common.errors import OperatorError
from appliance.config.config import load
from appliance.node.membership.cluster_init import create_cluster
from appliance.sdk.client import NodeApi
from tests.end_to_end.process.cluster import cli, plan
from tests.end_to_end.process.waiting import until


@pytest.mark.release
def test_run_all_runs_every_node_until_ctrl_c(tmp_path: Path) -> None:
    files = create_cluster(tmp_path / "c", plan(3, exchange="sum"))
    states = [load(file).state for file in files]
    with (tmp_path / "terminal").open("wb") as terminal:
        run = subprocess.Popen(cli("run", "--all", tmp_path / "c"), stdout=terminal, stderr=terminal)
    try:
        until(lambda: (tmp_path / "terminal").read_text().count("version 1 by") == 3, "a round", within_s=90)
        run.send_signal(signal.SIGINT)
        assert run.wait(20) == 0
    finally:
        run.terminate()  # SIGKILL would leave its nodes running
        try:
            run.wait(20)
        finally:
            run.kill()
    lines = (tmp_path / "terminal").read_text().splitlines()
    assert {line.split()[2] for line in lines} == {"node0", "node1", "node2"}, "each line names its node"
    assert sum("SIGTERM: stopping" in line for line in lines) == 3
    for state in states:
        with pytest.raises(OperatorError):
            NodeApi(state).status()
