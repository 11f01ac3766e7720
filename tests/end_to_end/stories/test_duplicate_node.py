"""If a node's directory is copied and the copy runs too, every node reports it."""

import shutil

import msgspec
import pytest

from tests.end_to_end.conftest import MakeCluster
from tests.end_to_end.process.cluster import NodeProcess, plan
from tests.end_to_end.process.waiting import until
from tests.ports import free_ports


@pytest.mark.release
def test_duplicate_node_is_reported_by_every_node(make_cluster: MakeCluster) -> None:
    cluster = make_cluster(plan(3, exchange="sum"))
    cluster.start()
    cluster.wait_version(1)
    original = cluster["node2"]
    folder = original.folder.with_name("copy")
    original.stop()  # otherwise it deletes files during the copy, as its trainer does
    shutil.copytree(original.folder, folder, ignore=shutil.ignore_patterns("*.sock", "trainer"))
    cluster.start(original.name)
    copy = NodeProcess(folder / "node.toml")
    copy.has_trainer = False
    port = free_ports(3)
    moved = msgspec.structs.replace(copy.config.me, mesh_port=port)
    members = {**copy.config.cluster.members, "node2": moved}
    copy.reconfigure(
        cluster=msgspec.structs.replace(copy.config.cluster, members=members),
        operator=msgspec.structs.replace(copy.config.operator, port=port + 2),
        state=folder / "state",
    )
    cluster.nodes["copy"] = copy
    copy.start()
    for node in cluster.nodes.values():

        def reports_duplicate(node: NodeProcess = node) -> bool:
            status = node.status()
            return status is not None and any("node2 is running twice" in fault for fault in status.faults)

        until(reports_duplicate, f"{node.folder.name} reports the duplicate of node2", within_s=60)
