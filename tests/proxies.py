"""A real HTTP proxy (tinyproxy) and a TLS server with a foreign certificate, both on loopback."""

import asyncio
import contextlib
import shutil
import socket
import ssl
import subprocess
import time

import pytest

from appliance.cluster.pki.authority import Authority
from tests.ports import free_ports
from tests.unit.cluster.pki.identities import write_identity

USER, PASSWORD = "site", "s3cret-word"


@contextlib.contextmanager
def tinyproxy(directory, allowed_ports):
    """Yield the port of a proxy that demands ``USER`` and ``PASSWORD``. Its log is ``proxy.log``."""
    if shutil.which("tinyproxy") is None:
        pytest.skip("needs tinyproxy (Debian: tinyproxy-bin)")
    port, file = free_ports(), directory / "tinyproxy.conf"
    lines = [f"Port {port}", "Listen 127.0.0.1", f"BasicAuth {USER} {PASSWORD}", "LogLevel Connect"]
    file.write_text("\n".join([*lines, *(f"ConnectPort {each}" for each in allowed_ports), ""]))
    with (
        (directory / "proxy.log").open("wb") as log,
        subprocess.Popen(["tinyproxy", "-d", "-c", file], stdout=log, stderr=log, env={"PATH": "/usr/bin"}) as process,
    ):
        try:
            deadline = time.monotonic() + 20
            while not _accepts(port):
                assert process.poll() is None
                assert time.monotonic() < deadline
                time.sleep(0.01)
            yield port
        finally:
            process.kill()


def _accepts(port):
    with socket.socket() as sock:
        return sock.connect_ex(("127.0.0.1", port)) == 0


@contextlib.asynccontextmanager
async def inspector(directory, port, version=ssl.TLSVersion.TLSv1_3):
    """Terminate TLS with a certificate of the CA "inspection". Yields the server names that clients have sent."""
    files, names = write_identity(directory, Authority.create("inspection"), "node1"), []
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.maximum_version = version
    tls.load_cert_chain(files.certificate, files.private_key)
    tls.sni_callback = lambda _, name, __: names.append(name)
    async with await asyncio.get_running_loop().create_server(asyncio.Protocol, "127.0.0.1", port, ssl=tls):
        yield names
        await asyncio.sleep(0.05)  # its connections end within a few iterations of the loop
