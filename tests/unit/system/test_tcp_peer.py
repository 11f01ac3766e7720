"""Finding the user of a loopback connection, with real sockets."""

import os
import socket

import pytest

from appliance.system.tcp_peer import find_client_uid


@pytest.fixture
def listener():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        yield listener


@pytest.mark.parametrize("host", ["127.0.0.1", "::ffff:127.0.0.1"])
def test_ipv4_or_dual_stack_client_is_found(listener, host):
    if ":" in host and not os.path.exists("/proc/self/net/tcp6"):
        pytest.skip("the kernel has no IPv6")

    with socket.create_connection((host, listener.getsockname()[1])):
        connection, client = listener.accept()
        with connection:
            assert find_client_uid(client, connection.getsockname()) == os.geteuid()


def test_closed_client_does_not_pass_for_root(listener):
    socket.create_connection(listener.getsockname()).close()

    connection, client = listener.accept()
    with connection:
        assert find_client_uid(client, connection.getsockname()) is None


def test_connection_to_another_server_does_not_count(listener):
    with socket.create_connection(listener.getsockname()) as client:
        assert find_client_uid(client.getsockname(), ("127.0.0.2", listener.getsockname()[1])) is None
