"""Records a cluster that release 0.8 has upgraded in mid-study, and its states with a sum that is not yet unmasked.

Run ``python -m tests.compatibility.releases.make_upgraded DIRECTORY`` in a checkout of 0.8. It continues the stored
cluster of 0.2, whose study ``loans-on`` trains with secure aggregation. DIRECTORY/upgraded.tar.xz has three copies:

- ``sum-1``: killed with a committed sum of protocol 1;
- ``upgraded``: stopped after it has trained under protocols 1 and 7;
- ``sum-7``: killed with a committed sum of protocol 7.
"""

import shutil
import subprocess
import sys
import tarfile
from pathlib import Path

from tests.compatibility.releases.make_stored import TIMEOUT_S, strip_owner
from tests.compatibility.releases.replay import replay
from tests.compatibility.releases.stored import MEMBERS, Cluster, unpack
from tests.end_to_end.process.waiting import until

STUDY = "loans-on"
NODE_THAT_DIES_AT_A_SUM = """
import os, signal, sys
from appliance.cli.main import main
from appliance.federation.rounds.core import NodeCore

apply = NodeCore._apply_masked_sum

def apply_or_die(core, masked_sum, *args, **kwargs):
    if masked_sum.round >= int(os.environ["FATAL_ROUND"]):
        os.kill(os.getpid(), signal.SIGKILL)
    return apply(core, masked_sum, *args, **kwargs)

NodeCore._apply_masked_sum = apply_or_die
main(sys.argv[1:])
"""
"""Unmasking takes milliseconds, so a signal from outside would come too late."""


def record(home: Path) -> None:
    unpack("b8d34436", home)
    cluster = Cluster(home / "clean")
    copies = home / "copies"

    _run_until_a_sum(cluster, home / "log")
    _copy(cluster, copies / "sum-1")

    process = cluster.start(home / "log")
    until(cluster.has_leader, "a leader", within_s=TIMEOUT_S)
    _train(cluster)
    until(lambda: cluster.run("member", "finalize").returncode == 0, "the upgrade", within_s=TIMEOUT_S)
    _train(cluster)
    process.terminate()
    process.wait()
    _copy(cluster, copies / "upgraded")

    _run_until_a_sum(cluster, home / "log")
    _copy(cluster, copies / "sum-7")
    with tarfile.open(home / "upgraded.tar.xz", "w:xz", preset=9) as tar:
        tar.add(copies, ".", filter=strip_owner)


def _train(cluster: Cluster) -> None:
    count = len(cluster.lineage(STUDY)) + 2
    until(lambda: len(cluster.lineage(STUDY)) >= count, "two more models", within_s=TIMEOUT_S, every_s=1)


def _run_until_a_sum(cluster: Cluster, log: Path) -> None:
    """Run the nodes until one applies a new sum, and kill them all."""
    files = [cluster.folder / node / "node.toml" for node in MEMBERS]
    fatal_round = 2 + max(replay(file.with_name("state")).next_round for file in files)

    processes = []
    with log.open("ab") as out:
        for file in files:
            command = ["env", f"FATAL_ROUND={fatal_round}", sys.executable, "-c", NODE_THAT_DIES_AT_A_SUM]
            processes.append(subprocess.Popen([*command, "run", "--config", file], stdout=out, stderr=out))

    until(lambda: any(process.poll() for process in processes), "a committed sum", within_s=TIMEOUT_S, every_s=0.5)
    for process in processes:
        process.kill()
        process.wait()
    assert any(replay(file.with_name("state")).masked_sum for file in files)


def _copy(cluster: Cluster, target: Path) -> None:
    shutil.copytree(cluster.folder, target, ignore=shutil.ignore_patterns("*.sock", "exported"))


if __name__ == "__main__":
    record(Path(sys.argv[1]).absolute())
