"""Standard output for scripts: one line per row, and clean handling of full disks, closed pipes and encodings."""

import asyncio
import os
import subprocess
import sys
from pathlib import Path

import msgspec
import pytest
from click.testing import CliRunner

from appliance.cli.main import main
from appliance.node.membership.cluster_init import ClusterPlan, create_cluster
from tests.ports import free_ports
from tests.unit.node.api.entries import details
from tests.unit.node.api.fake import FakeNode, served

PROGRAM = [sys.executable, "-m", "p2pfl_node"]


@pytest.fixture
def node(tmp_path: Path) -> Path:
    """The directory of a node that has never run."""
    return create_cluster(tmp_path / "c", ClusterPlan(nodes=1, base_port=free_ports(3)))[0].parent


@pytest.mark.slow
@pytest.mark.parametrize("answer", [["--help"], ["pki", "show", "--config", "node.toml"]], ids=" ".join)
@pytest.mark.parametrize("unbuffered", ["", "1"])
def test_stdout_on_full_disk_gives_one_line_error(node: Path, answer: list[str], unbuffered: str) -> None:
    environment = {**os.environ, "PYTHONPATH": str(Path.cwd()), "PYTHONUNBUFFERED": unbuffered}
    with Path("/dev/full").open("wb") as full:
        result = subprocess.run(
            [*PROGRAM, *answer], cwd=node, env=environment, stdout=full, stderr=subprocess.PIPE, text=True, check=False
        )
    assert (result.returncode, result.stderr) == (
        1,
        "Error: cannot write to standard output (No space left on device)\n",
    )


@pytest.mark.slow
def test_closed_pipe_ends_command_quietly() -> None:
    read_fd, write_fd = os.pipe()
    os.close(read_fd)
    try:
        result = subprocess.run([*PROGRAM, "--help"], stdout=write_fd, stderr=subprocess.PIPE, check=False)
    finally:
        os.close(write_fd)
    assert (result.returncode, result.stderr) == (128 + 13, b"")


@pytest.mark.slow
def test_unencodable_characters_are_escaped(node: Path) -> None:
    folder = node.rename(node.with_name("Łódź"))
    environment = {**os.environ, "PYTHONPATH": str(Path.cwd()), "PYTHONIOENCODING": "latin-1"}
    command = [*PROGRAM, "pki", "show", "--config", str(folder / "node.toml")]
    result = subprocess.run(command, env=environment, capture_output=True, check=False)
    assert (result.returncode, result.stderr) == (0, b"")
    assert rb"\u0141\xf3d\u017a/tls/node.pem".replace(rb"\xf3", b"\xf3") in result.stdout


async def test_piped_table_row_is_not_wrapped(node: Path) -> None:
    fake, name = FakeNode(), "the-study-with-the-longest-name-that-a-study-of-this-cluster-has"[:63]
    study = msgspec.structs.replace(details().study, name=name)
    fake.details = [details(study)]
    async with served(fake, node / "state"):
        args = ["study", "list", "--config", str(node / "node.toml")]
        result = await asyncio.to_thread(CliRunner(env={"COLUMNS": "80"}).invoke, main, args)
    _, _, row = result.stdout.splitlines()
    assert row.startswith(f"{name}  ")
    assert "trains: round 13; not approved by node2" in row


@pytest.mark.slow
async def test_status_watch_streams_to_pipe(node: Path) -> None:
    async with served(FakeNode(), node / "state"):
        process = await asyncio.create_subprocess_exec(
            *PROGRAM, "status", "--watch", "--config", str(node / "node.toml"), stdout=asyncio.subprocess.PIPE
        )
        assert process.stdout is not None
        try:
            async with asyncio.timeout(60):
                for _ in range(2):
                    while not (await process.stdout.readline()).startswith(b"node0 is the leader."):
                        pass
        finally:
            process.terminate()
            await process.wait()
