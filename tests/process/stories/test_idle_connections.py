"""Idle connections from a local user neither stop the node nor lock out its operators."""

import contextlib
import os
import resource
import socket
import urllib.request

from tests.process.cluster import plan
from tests.process.conftest import MakeCluster

SILENT = 600
DESCRIPTORS = 512
"""The node's file descriptor limit, below the number of idle connections. systemd's default is 1024."""


def test_idle_connections_do_not_exhaust_file_descriptors(make_cluster: MakeCluster) -> None:
    cluster = make_cluster(plan(1))
    node = cluster["node0"]
    cluster.start()
    cluster.wait_version(1)
    resource.prlimit(node.pid, resource.RLIMIT_NOFILE, (DESCRIPTORS, DESCRIPTORS))
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (min(hard, 2 * SILENT), hard))
    place = "127.0.0.1", node.config.operator.port
    try:
        with contextlib.ExitStack() as stack:
            for _ in range(SILENT):
                stack.enter_context(socket.create_connection(place, timeout=10))
            cluster.wait_version(cluster.newest_version() + 3)
            assert node.api.model(node.api.lineage_entry(cluster.newest_version())), "an operator reads a model"
            with urllib.request.urlopen(f"http://127.0.0.1:{place[1]}/healthz", timeout=10) as answer:
                assert answer.status == 200
            assert len(os.listdir(f"/proc/{node.pid}/fd")) < DESCRIPTORS // 2
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
    assert "Too many open files" not in node.log()
