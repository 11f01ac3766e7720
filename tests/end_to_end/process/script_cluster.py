"""A cluster without a first study and without built-in trainers, whose sites run the programs of a test."""

import contextlib
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

from msgspec.structs import replace

from appliance.protocol.settings import Consensus
from appliance.site.client import SOCKET
from p2pfl_node import Node
from tests.end_to_end.process.cluster import Cluster, plan
from tests.end_to_end.process.waiting import until

SITES = 3
SHARED = {"exchange": "sum", "site_metrics": "shared"}


class ScriptCluster(Cluster):
    def __init__(self, folder: Path) -> None:
        super().__init__(folder, plan(SITES, consensus=Consensus(heartbeat_interval_s=0.3, election_timeout_s=3.0)))
        for node in self.nodes.values():
            node.reconfigure(studies=replace(node.config.studies, first=None))
            node.has_trainer = False
        self.client = Node(self["node0"].config_path)
        self.programs: list[subprocess.Popen] = []

    @classmethod
    @contextlib.contextmanager
    def started(cls, folder: Path) -> Iterator["ScriptCluster"]:
        with contextlib.closing(cls(folder / "cluster")) as cluster:
            for node in cluster.nodes.values():
                node.start()
            cluster.wait_leader()
            yield cluster

    @contextlib.contextmanager
    def run(self, *programs: list) -> Iterator[None]:
        """Run one Python program at each site, with the site's number and the number of sites as arguments."""
        with contextlib.ExitStack() as stack:
            self.programs = []
            for number, (node, arguments) in enumerate(zip(self.nodes.values(), programs, strict=True)):
                environment = {
                    **os.environ,
                    "P2PFL_SITE": str(node.config.state / SOCKET),
                    "OMP_NUM_THREADS": "1",
                    "HF_HUB_OFFLINE": "1",
                }
                log = stack.enter_context((self.folder / f"program{number}.log").open("wb"))
                command = [sys.executable, *arguments, str(number), str(SITES)]
                program = subprocess.Popen(command, env=environment, cwd=self.folder, stdout=log, stderr=log)
                stack.enter_context(program)
                stack.callback(program.kill)
                self.programs.append(program)
            yield

    def output(self, site: int) -> str:
        return (self.folder / f"program{site}.log").read_text()

    def start_study(self, name: str, privacy=SHARED, *, options=None, training=None, **rounds) -> None:
        task = {"name": "own", "data": "digits", "options": options or {}}
        rounds = {"last": 2, "interval_s": 0.0, "quorum": SITES} | rounds
        self.client.start(
            {"name": name, "task": task, "training": training or {}, "rounds": rounds, "privacy": privacy}
        )

    def wait(self, condition, description: str, within_s: float = 90):
        """Wait for a condition, and fail as soon as a program exits."""

        def check():
            for site, program in enumerate(self.programs):
                assert program.poll() is None, self.output(site)
            return condition()

        return until(check, description, within_s=within_s, every_s=0.1)

    def finish(self, name: str) -> dict:
        """Wait until a study is finished, and return its row."""

        def finished_row():
            return next(
                (row for row in self.client.studies() if (row["study"], row["state"]) == (name, "finished")), None
            )

        return self.wait(finished_row, f"{name} is finished")
