"""The console through a real ``ssh -L``, for a member of the socket's group and for another user."""

import asyncio
import contextlib
import http.client
import os
import shutil
import socket
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

from tests.end_to_end.process.waiting import until
from tests.ports import free_ports
from tests.unit.node.api.fake import FakeNode, served

SSHD = "/usr/sbin/sshd"
GID = 54_320
ACCOUNTS = {
    "passwd": "steward:*:54321:54321::/:/bin/sh\nvisitor:*:54322:54322::/:/bin/sh\n",
    "group": f"operators:x:{GID}:steward\n",
}
# The server and the node get these accounts in a mount namespace, so the machine's own stay as they are.
WITH_ACCOUNTS = """
mount --bind "$0/passwd" /etc/passwd
mount --bind "$0/group" /etc/group
mount -t tmpfs tmpfs /run
mkdir -m 0755 /run/sshd
exec "$@"
"""

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(os.geteuid() != 0 or not shutil.which(SSHD), reason="needs root and openssh-server"),
]


async def serve_node(state, port):
    async with served(FakeNode(), state, port=port):
        os.chown(state / "operator.sock", -1, GID)
        (state / "ready").touch()
        await asyncio.Event().wait()


def is_listening(port):
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


@pytest.fixture(scope="module")
def directory():
    with tempfile.TemporaryDirectory(dir="/tmp") as name:  # other users can't enter pytest's directories
        path = Path(name)
        path.chmod(0o711)
        for file, lines in ACCOUNTS.items():
            (path / file).write_text(Path("/etc", file).read_text() + lines)
            (path / file).chmod(0o644)
        subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", path / "key"], check=True)
        yield path


@contextlib.contextmanager
def running(*command):
    with subprocess.Popen(list(map(str, command)), stdin=subprocess.DEVNULL) as process:
        try:
            yield
        finally:
            process.terminate()


@pytest.fixture(scope="module")
def ports(directory):
    """The ports of the SSH server and of the node."""
    ssh_port = free_ports()
    node_port = free_ports()
    options = {
        "ListenAddress": f"127.0.0.1:{ssh_port}",
        "HostKey": directory / "key",
        "AuthorizedKeysFile": directory / "key.pub",
        "AllowUsers": "steward visitor",
        "StrictModes": "no",
        "PidFile": "none",
    }
    config = directory / "sshd_config"
    config.write_text("".join(f"{key} {value}\n" for key, value in options.items()))

    with_accounts = ["unshare", "--mount", "sh", "-ec", WITH_ACCOUNTS, directory]
    with (
        running(*with_accounts, SSHD, "-D", "-e", "-f", config),
        running(*with_accounts, sys.executable, "-m", __name__, directory, node_port),
    ):
        until(lambda: is_listening(ssh_port) and (directory / "ready").exists(), "both servers listen")
        yield ssh_port, node_port


@contextlib.contextmanager
def tunnel(user, directory, ports):
    ssh_port, node_port = ports
    local_port = free_ports()
    options = ["-F", "none", "-oBatchMode=yes", "-oStrictHostKeyChecking=no", "-oUserKnownHostsFile=/dev/null"]
    login = ["-i", directory / "key", "-p", ssh_port, f"{user}@127.0.0.1"]
    with running("ssh", "-N", "-L", f"{local_port}:localhost:{node_port}", *options, *login):
        until(lambda: is_listening(local_port), "the tunnel listens")
        yield local_port


def get(port, path):
    with contextlib.closing(http.client.HTTPConnection("127.0.0.1", port, timeout=30)) as connection:
        connection.request("GET", path)
        response = connection.getresponse()
        return response.status, response.read().decode()


def test_member_of_the_group_reads_the_console(directory, ports):
    with tunnel("steward", directory, ports) as port:
        assert get(port, "/")[0] == 200
        assert get(port, "/v1/status")[0] == 200


def test_other_user_is_told_the_group_and_may_monitor(directory, ports):
    with tunnel("visitor", directory, ports) as port:
        status, text = get(port, "/v1/status")
        assert status == 403
        assert "operators" in text
        assert get(port, "/healthz")[0] == 200
        assert get(port, "/metrics")[0] == 200


if __name__ == "__main__":
    asyncio.run(serve_node(Path(sys.argv[1]), int(sys.argv[2])))
