"""A cluster whose nodes have the given programs as their only trainers."""

import contextlib
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

from appliance.demo.cluster import NodeProcess
from appliance.node.membership.cluster_init import ClusterPlan, create_cluster, default_privacy
from appliance.protocol.settings import Privacy, Rounds
from appliance.site.client import SOCKET
from tests.end_to_end.process.cluster import PORTS_PER_NODE
from tests.ports import free_ports


@contextlib.contextmanager
def cluster_with_trainers(
    folder: Path, *programs: list[str], privacy: Privacy | None = None, rounds: Rounds | None = None
) -> Iterator[list[NodeProcess]]:
    """Run one node per program, with that program as its only trainer. ``privacy`` defaults to that of ``init``."""
    plan = ClusterPlan(
        nodes=len(programs),
        base_port=free_ports(PORTS_PER_NODE * len(programs)),
        rounds=rounds or Rounds(interval_s=0.0),
        privacy=privacy or default_privacy(len(programs)),
    )
    nodes = [NodeProcess.from_config(file) for file in create_cluster(folder / "c", plan)]
    trainers = []
    try:
        for number, (node, program) in enumerate(zip(nodes, programs, strict=True)):
            node.start()
            environment = {**os.environ, "P2PFL_SITE": str(node.config.state / SOCKET), "OMP_NUM_THREADS": "1"}
            log = (folder / f"trainer{number}.log").open("wb")
            with log:
                command = [sys.executable, *program, str(number), str(len(programs))]
                trainers.append(subprocess.Popen(command, env=environment, stdout=log, stderr=log))
        yield nodes
    finally:
        for trainer in trainers:
            trainer.terminate()
            trainer.wait()
        for node in nodes:
            node.kill()


def trainer_output(folder: Path) -> str:
    """Return what the trainers printed."""
    return "\n".join(log.read_text() for log in sorted(folder.glob("trainer*.log")))
