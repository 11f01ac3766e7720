"""A process in another unit behaves like a child of the trainer. A thread stands in for the launcher."""

import os
import signal
import socket
import subprocess
import sys
import threading

import pytest

from appliance.protocol.settings import Data
from appliance.system import landlock
from appliance.trainer.confinement import launch, unit_messages
from appliance.trainer.confinement.boundary import prepare_directories, trainer_boundary
from tests.unit.trainer.confinement.sites import SCRIPT, site_config

pytestmark = pytest.mark.slow

UNIT = "import sys, appliance.trainer.confinement.unit_main as u; u.has_sandbox = lambda: True; u.main(*sys.argv[1:])"
STARTS_CHILD = """
import subprocess, sys
subprocess.run([sys.executable, "-Sc", "file = open('output', 'w'); print('ready', flush=True); input()"])
"""


def serve(server, digest):
    connection, _ = server.accept()
    with connection:
        request, _ = unit_messages.receive(connection)
        with subprocess.Popen([sys.executable, "-c", UNIT, request["address"], digest]) as unit:
            unit_messages.send(connection, {"pid": unit.pid})
        connection.recv(1)


@pytest.fixture
def start(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(landlock, "abi_version", lambda: 0)
    monkeypatch.setattr(unit_messages, "LAUNCHER_SOCKET", "launcher")
    monkeypatch.setenv("INVOCATION_ID", "1")

    def start(code, *, has_mounts=True, other=tmp_path / "other", **options):
        config = site_config(tmp_path, own=Data(), other=Data(path=other))
        boundary = trainer_boundary(config, SCRIPT, tmp_path / "trainer")
        prepare_directories(boundary.trainer_dir)
        digest = unit_messages.digest_mounts({}) if has_mounts else "another"
        threading.Thread(target=serve, args=(server, digest), daemon=True).start()
        return launch.spawn(boundary, [sys.executable, "-Sc", code], {"WORD": "given"}, **options)

    with socket.create_server("launcher", family=socket.AF_UNIX) as server:
        yield start


def test_process_gets_its_environment_and_descriptors_and_returns_its_status(start):
    reader, writer = os.pipe()
    code = f"import os; os.write({writer}, os.environb[b'WORD']); raise SystemExit(7)"

    assert start(code, pass_fds=[writer]).wait() == 7
    os.close(writer)
    with open(reader, "rb") as pipe:
        assert pipe.read() == b"given"


def test_trainer_can_inspect_and_terminate_the_process(start, tmp_path):
    with start(STARTS_CHILD, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        process.stdout.readline()
        assert str(tmp_path / "output") in process.find_writable_files()

        process.terminate()
        assert process.wait() == -signal.SIGTERM


def test_process_ends_with_a_proxy_that_is_killed(start):
    with start(STARTS_CHILD, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        process.stdout.readline()
        process.kill()
        assert process.stdout.read() == b""


def test_unit_without_its_mounts_runs_nothing_beside_another_dataset(start):
    with pytest.raises(launch.UnconfinedError):
        start("", has_mounts=False)


def test_site_with_one_dataset_runs_code_although_the_unit_fails(start):
    assert start("", has_mounts=False, other=None).wait() == 0
