"""Who may operate a node, as the system enforces it: root and the service's group, and nobody else."""

import asyncio
import grp
import os
import tempfile
import warnings
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from appliance.common.errors import OperatorError
from appliance.config.config import load
from appliance.operator.client import NodeApi
from tests.unit.operator.fake import FakeNode, served

GROUP, USER = 1, 4242

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="to become another user takes root")


@pytest.fixture
def folder() -> Iterator[Path]:
    """A folder that others may pass through, as /var/lib is one; pytest's own are closed to them."""
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        folder.chmod(0o711)
        yield folder


def _as_user(groups: list[int], deed: Callable[[], str]) -> str:
    """Return what a deed says that is done by another user, in these groups."""
    reading, writing = os.pipe()
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", DeprecationWarning)  # The child starts no thread and needs no lock.
        child = os.fork()
    if child == 0:
        os.setgroups(groups)
        os.setresgid(USER, USER, USER)
        os.setresuid(USER, USER, USER)
        try:
            said = deed()
        except OperatorError as error:
            said = f"refused: {error}"
        os.write(writing, said.encode())
        os._exit(0)
    os.close(writing)
    with open(reading) as pipe:
        said = pipe.read()
    os.waitpid(child, 0)
    return said


async def test_the_group_may_operate_the_node_and_read_nothing_else(folder: Path) -> None:
    """The state folder as the package makes it: mode 0710, and the socket has its group."""
    state = folder / "state"
    async with served(FakeNode(), state):
        (state / "models").mkdir(mode=0o700)
        os.chown(state, 0, GROUP)
        os.chown(state / "operator.sock", 0, GROUP)
        state.chmod(0o710)

        def look() -> str:
            status = NodeApi(state).status().node
            for path in (state, state / "models"):
                assert not os.access(path, os.R_OK)
            return status

        assert await asyncio.to_thread(_as_user, [GROUP], look) == "node0"
        group = grp.getgrgid(GROUP).gr_name
        assert await asyncio.to_thread(_as_user, [], look) == (
            f"refused: you may not operate the node of {state}: "
            f"run it with sudo, or join the group {group} and log in again"
        )
        # A folder that somebody opened to all: then the socket's own mode counts.
        state.chmod(0o755)
        assert "you may not operate the node" in await asyncio.to_thread(_as_user, [], look)


def test_a_configuration_that_is_not_for_everybody(folder: Path) -> None:
    file = folder / "etc" / "node.toml"
    file.parent.mkdir()
    file.touch()
    os.chown(file.parent, 0, GROUP)
    file.parent.chmod(0o750)
    assert _as_user([], lambda: str(load(file))) == (
        f"refused: {file}: you may not read it: "
        f"run it with sudo, or join the group {grp.getgrgid(GROUP).gr_name} and log in again"
    )
