"""Access control by file permissions: only root and the service's group may operate a node."""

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
from appliance.sdk.client import NodeApi
from tests.unit.node.api.fake import FakeNode, served

GROUP, USER = 1, 4242

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="switching to another user requires root")


@pytest.fixture
def folder() -> Iterator[Path]:
    """A directory that other users can traverse, like /var/lib; pytest's own directories are private."""
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        folder.chmod(0o711)
        yield folder


def _as_user(groups: list[int], action: Callable[[], str]) -> str:
    """Run ``action`` as another user in these groups, and return its result or its error."""
    read_fd, write_fd = os.pipe()
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", DeprecationWarning)  # The child starts no thread and needs no lock.
        child = os.fork()
    if child == 0:
        os.setgroups(groups)
        os.setresgid(USER, USER, USER)
        os.setresuid(USER, USER, USER)
        try:
            output = action()
        except OperatorError as error:
            output = f"refused: {error}"
        os.write(write_fd, output.encode())
        os._exit(0)
    os.close(write_fd)
    with open(read_fd) as pipe:
        output = pipe.read()
    os.waitpid(child, 0)
    return output


@pytest.mark.slow
async def test_only_service_group_can_use_socket_and_it_cannot_read_state(folder: Path) -> None:
    """Uses the state directory as the package creates it: mode 0710, with the socket in the same group."""
    state = folder / "state"
    async with served(FakeNode(), state):
        (state / "models").mkdir(mode=0o700)
        os.chown(state, 0, GROUP)
        os.chown(state / "operator.sock", 0, GROUP)
        state.chmod(0o710)

        def read_status() -> str:
            status = NodeApi(state).status().node
            for path in (state, state / "models"):
                assert not os.access(path, os.R_OK)
            return status

        assert await asyncio.to_thread(_as_user, [GROUP], read_status) == "node0"
        group = grp.getgrgid(GROUP).gr_name
        assert await asyncio.to_thread(_as_user, [], read_status) == (
            f"refused: permission denied for the node at {state}: "
            f"run it with sudo, or join the group {group} and log in again"
        )
        # If the directory is world-accessible, the socket's own mode applies.
        state.chmod(0o755)
        assert "permission denied" in await asyncio.to_thread(_as_user, [], read_status)


def test_unreadable_config_error_names_group_to_join(folder: Path) -> None:
    file = folder / "etc" / "node.toml"
    file.parent.mkdir()
    file.touch()
    os.chown(file.parent, 0, GROUP)
    file.parent.chmod(0o750)
    assert _as_user([], lambda: str(load(file))) == (
        f"refused: {file}: permission denied: "
        f"run it with sudo, or join the group {grp.getgrgid(GROUP).gr_name} and log in again"
    )
