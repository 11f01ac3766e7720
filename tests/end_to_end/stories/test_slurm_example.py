"""Rounds wait for sites whose jobs are queued, in real Slurm, also across a restart of their nodes."""

import contextlib
import os
import shutil
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest

from appliance.common.errors import OperatorError
from appliance.node.api.work_queue import IDLE_TRAINER_TIMEOUT_S
from appliance.site.client import SOCKET
from p2pfl_node import Site
from tests.end_to_end.process.script_cluster import ScriptCluster
from tests.end_to_end.process.waiting import pass_time, until
from tests.end_to_end.stories.slurm import PROGRAMS, running_slurm
from tests.unit.site.server import Node
from tests.unit.site.work_loop_helpers import order

pytestmark = pytest.mark.skipif(
    os.geteuid() != 0 or not all(map(shutil.which, PROGRAMS)), reason="needs root, Slurm, MUNGE and iproute2"
)

SUBMITTER = Path(__file__).parents[3] / "examples/slurm/submitter.py"
PASSIVE_SITE = """
import numpy
from p2pfl_node import Site

for work in Site().work(initial={"coef": numpy.zeros((64, 10), "f4"), "intercept": numpy.zeros(10, "f4")}):
    work.submit(work.weights, samples=1)
"""
JOBS_WITH_SOCKET = """
from p2pfl_node import Site

while True:
    with Site() as site:
        work = next(site.work())
        work.submit(work.weights, samples=1)
"""


def _waits(node):
    status = node.status()
    return "" if status is None else " ".join(wait.reason for wait in status.waiting)


@pytest.mark.release
def test_rounds_wait_for_queued_jobs(tmp_path):
    """node0 trains at once, node1 has jobs that reach its socket, and node2 runs the example."""
    with contextlib.ExitStack() as stack:
        cluster = stack.enter_context(ScriptCluster.started(tmp_path))
        slurm = stack.enter_context(running_slurm(tmp_path / "slurm.log", hidden=cluster.folder))
        sockets, shared = [node.config.state / SOCKET for node in cluster.nodes.values()], tmp_path / "shared"

        def start(site, *command):
            log = stack.enter_context((cluster.folder / f"program{site}.log").open("wb"))
            environment = {**os.environ, "P2PFL_SITE": str(sockets[site]), "OMP_NUM_THREADS": "1"}
            program = stack.enter_context(subprocess.Popen(command, env=environment, stdout=log, stderr=log))
            stack.callback(program.kill)
            cluster.programs.append(program)

        probe = f"test -e {sockets[2]} && echo reachable || echo unreachable; exec sleep 600"
        blocker = slurm.run("sbatch", "--parsable", f"--output={tmp_path}/probe", "--wrap", probe)
        cluster.wait((tmp_path / "probe").exists, "a job occupies the batch cluster")
        start(0, sys.executable, "-c", PASSIVE_SITE)
        start(2, *slurm.prefix, sys.executable, SUBMITTER, shared, "0", "1")
        with Site(sockets[1]) as site:
            site.expect_job(600, "nightly")
        # One update would close a round, so the study names its sites, and begins once all have approved it.
        privacy = {"exchange": "sealed", "trusted_sites": True, "sites": [*cluster.nodes]}
        cluster.start_study("batch", privacy, quorum=1, deadline_s=600.0)
        cluster.wait(lambda: "queued job" in _waits(cluster["node2"]), "the example's job is queued")
        job = slurm.run("squeue", "--noheader", "--states=PENDING", "--format=%i")

        for name, job_name in (("node2", job), ("node1", "nightly")):
            cluster[name].stop()
            cluster[name].start()
            cluster.wait(lambda n=name, j=job_name: f"queued job {j}" in _waits(cluster[n]), "status names the job")
        pass_time(IDLE_TRAINER_TIMEOUT_S + 2)
        assert slurm.run("squeue", "--noheader", "--states=PENDING", "--format=%i") == job
        assert (tmp_path / "probe").read_text() == "unreachable\n"
        assert sockets[2].exists()
        assert [cluster[name].status().faults for name in ("node1", "node2")] == [[], []]

        slurm.run("scancel", blocker)
        start(1, sys.executable, "-c", JOBS_WITH_SOCKET)
        best = cluster.finish("batch")
        rounds = [entry for entry in cluster["node0"].lineage("batch") if entry.study_round]
        assert [(entry.updates, entry.absent) for entry in rounds] == [(3, {})] * 2
        assert best["accuracy"] > 0.8
        assert cluster.output(2).count("(train): submitted job") == 2
        cluster.wait(lambda: not list(shared.glob("p2pfl-*")), "the submitter has removed its files")


@pytest.mark.release
def test_submitter_adopts_its_job_after_a_restart_cancels_an_obsolete_one_and_reports_a_failed_one(tmp_path):
    model = {"coef": np.zeros((64, 10), "f4"), "intercept": np.zeros(10, "f4")}
    with Node(tmp_path / "node") as node, running_slurm(tmp_path / "slurm.log", hidden=tmp_path / "node") as slurm:

        @contextlib.contextmanager
        def submitter():
            command = [*slurm.prefix, sys.executable, SUBMITTER, tmp_path / "shared", "no", "numbers"]
            with subprocess.Popen(command, env={**os.environ, "P2PFL_SITE": str(node.socket)}) as process:
                try:
                    until(lambda: node.trainer_status().job_wait, "the job is declared")
                    yield
                finally:
                    process.kill()

        slurm.run("scontrol", "update", "PartitionName=batch", "State=DOWN")
        assignment = node.assign(order(node, base=model))
        with submitter():
            job = slurm.run("squeue", "--noheader", "--format=%i")
        with Site(node.socket) as site:
            site.expect_job(0)
        with submitter():
            assert slurm.run("squeue", "--noheader", "--format=%i") == job
            node.cancel(assignment, "stop")
            until(lambda: not slurm.run("squeue", "--noheader"), "the job is cancelled", every_s=0.5)
            slurm.run("scontrol", "update", "PartitionName=batch", "State=UP")
            with pytest.raises(OperatorError, match=r"slurm-\d+\.out"):
                node.wait_for_result(node.assign(order(node, base=model)))
