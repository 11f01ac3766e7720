"""Idle connections from a local user neither stop the node nor lock out its operators."""

import contextlib
import os
import resource
import socket
import urllib.request

import pytest

from tests.end_to_end.conftest import MakeCluster
from tests.end_to_end.process.cluster import plan

IDLE_CONNECTIONS = 600
MAX_DESCRIPTORS = 512
"""The node's file descriptor limit, below the number of idle connections. systemd's default is 1024."""


@pytest.mark.release
def test_idle_connections_do_not_exhaust_file_descriptors(make_cluster: MakeCluster) -> None:
    cluster = make_cluster(plan(1))
    node = cluster["node0"]
    cluster.start()
    cluster.wait_version(1)
    resource.prlimit(node.pid, resource.RLIMIT_NOFILE, (MAX_DESCRIPTORS, MAX_DESCRIPTORS))
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (min(hard, 2 * IDLE_CONNECTIONS), hard))
    address = "127.0.0.1", node.config.operator.port
    try:
        with contextlib.ExitStack() as stack:
            for _ in range(IDLE_CONNECTIONS):
                stack.enter_context(socket.create_connection(address, timeout=10))
            cluster.wait_version(cluster.latest_version() + 3)
            assert node.api.model(node.api.lineage_entry(cluster.latest_version())), "an operator reads a model"
            with urllib.request.urlopen(f"http://127.0.0.1:{address[1]}/healthz", timeout=10) as response:
                assert response.status == 200
            assert len(os.listdir(f"/proc/{node.pid}/fd")) < MAX_DESCRIPTORS // 2
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
    assert "Too many open files" not in node.log()
