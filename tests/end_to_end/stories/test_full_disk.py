"""A node on a full disk reports it, waits for space, and resumes with all committed state. Needs root."""

import os
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.end_to_end.conftest import MakeCluster
from tests.end_to_end.process.cluster import NodeProcess, cli, plan
from tests.end_to_end.process.systemd import Systemd
from tests.end_to_end.process.waiting import until

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="mounting a small file system needs root")


@pytest.fixture
def small_disk(tmp_path: Path) -> Iterator[Path]:
    disk = tmp_path / "disk"
    disk.mkdir()
    mounted = subprocess.run(["mount", "-t", "tmpfs", "-o", "size=64m", "tmpfs", str(disk)], check=False)
    if mounted.returncode:
        pytest.skip("mounting is not permitted on this machine")
    try:
        yield disk
    finally:
        subprocess.run(["umount", "--lazy", str(disk)], check=True)


def _fill(disk: Path) -> Path:
    """Fill the disk to the last byte."""
    filler = disk / "filler"
    with filler.open("ab", buffering=0) as file:
        for size in (1 << 20, 4096, 1):
            try:
                while file.write(bytes(size)):
                    pass
            except OSError:
                continue
    return filler


def _faults(node: NodeProcess) -> list[str]:
    status = node.status()
    return [] if status is None else status.faults


def test_node_on_full_disk_waits_for_space_and_resumes(
    small_disk: Path, make_cluster: MakeCluster, systemd: Systemd
) -> None:
    cluster = make_cluster(plan(1))
    node = cluster["node0"]
    node.reconfigure(state=small_disk / "state")
    cluster.start()
    cluster.wait_version(2)
    filler = _fill(small_disk)
    # The node can't store its next update. It reports the fault and keeps running.
    until(lambda: any("the disk is full" in fault for fault in _faults(node)), "the fault in its status")
    # After a restart it must persist a term and a vote. It can't, so it waits.
    node.kill()
    _fill(small_disk)  # the write that has failed may have freed its temporary file
    node.start({"NOTIFY_SOCKET": str(systemd.path)})
    until(lambda: "is waiting for space" in node.log(), "the node logs that its disk is full", within_s=60)
    result = subprocess.run(cli("status", "--config", node.config_path), capture_output=True, text=True, check=False)
    assert result.returncode == 1
    assert "the disk is full; free some space" in result.stderr
    assert node.is_running
    filler.unlink()
    until(lambda: "space is available again" in node.log(), "the node resumes", within_s=60)
    cluster.wait_version(4)
    assert not _faults(node), "the fault is cleared"
    assert "STOPPING=1" not in systemd.poll(), "systemd would kill the node a few seconds later"
    assert node.stop() == 0
    assert "Traceback" not in node.log()
