"""``p2pfl-node member recover``: on a released version's state, with disk failures, and where it is impossible."""

import errno
import os
import random
import re
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest
from click.testing import CliRunner, Result
from msgspec.structs import replace

from appliance.cli.main import main
from appliance.cluster.consensus.wal import ConsensusLog
from appliance.cluster.raft.core import Raft
from appliance.cluster.raft.disaster_recovery import RECOVERY_TERM_STEP
from appliance.cluster.raft.ready import Role
from appliance.common.ids import Monotonic
from appliance.config import template
from appliance.config.config import load
from appliance.federation.studies.state_machine import Studies
from appliance.protocol.settings import Consensus
from appliance.system.files import lock_directory
from tests.compatibility.releases.stored import unpack
from tests.memberships import make_membership
from tests.simulated.raft.keys import VirtualKeys

NODE = "node1"

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def stored(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("stored")
    unpack("b76272b", directory)
    return directory / "clean" / NODE


@pytest.fixture
def home(stored: Path, tmp_path: Path) -> Path:
    """The directory of a stopped node."""
    return Path(shutil.copytree(stored, tmp_path / NODE))


def recover(home: Path, *options: str) -> Result:
    return CliRunner().invoke(main, ["member", "recover", "--config", str(home / "node.toml"), *options])


def recovery_error(home: Path, *options: str) -> str:
    result = recover(home, *options)
    assert result.exit_code == 1, result.output
    return result.stderr.removeprefix("Error: ").strip()


def files(directory: Path) -> dict[str, bytes]:
    return {path.name: path.read_bytes() for path in directory.iterdir()}


def start_raft(home: Path) -> tuple[Raft, Studies]:
    """Start Raft from the node's log; return it with the restored studies."""
    with ConsensusLog(home / "state/consensus") as log:
        raft = Raft(
            node=NODE,
            bootstrap=make_membership("abc"),
            settings=Consensus(),
            hard_state=log.hard_state,
            persisted=log.recovered,
            random=random.Random(1),
            now=Monotonic(0.0),
            keys=VirtualKeys(NODE),
        )
    raft.tick(Monotonic(0.0))
    restored = raft.ready().snapshot
    assert restored is not None
    return raft, Studies.decode(restored.state)


def test_dry_run_describes_state_and_changes_nothing(home: Path) -> None:
    before = files(home / "state/consensus")
    result = recover(home)
    assert result.exit_code == 0, result.output
    first, *rest = result.output.splitlines()
    assert first.startswith("node1 has the log up to term ")
    assert any(line.startswith("  loans: version ") for line in rest)
    assert "Nothing was changed" in result.output
    assert "node0 and node2" in result.output
    assert files(home / "state/consensus") == before
    assert not list((home / "state").glob("consensus.*"))


def test_recovered_node_leads_alone_with_all_studies(home: Path) -> None:
    before, dry_run_output = files(home / "state/consensus"), recover(home).output
    result = recover(home, "--yes")
    assert result.exit_code == 0, result.output
    raft, studies = start_raft(home)
    assert (raft.role, raft.term, set(raft.voters.voters)) == (Role.LEADER, RECOVERY_TERM_STEP + 1, {NODE})
    assert raft.voters.guarded
    for name, study in studies.by_name.items():
        head = study.lineage.head
        assert f"  {name}: {'no model yet' if head is None else f'version {head.version}'}\n" in dry_run_output
    assert files(home / "state/consensus.former") == before
    # Recover again from the recovered state.
    assert recover(home, "--yes").exit_code == 0
    assert start_raft(home)[0].term == 2 * RECOVERY_TERM_STEP + 1
    assert files(home / "state/consensus.former") == before


class _PowerLossError(BaseException):
    """A simulated power loss. No handler in the product catches it."""


def _failures(monkeypatch: pytest.MonkeyPatch, error: BaseException) -> Iterator[int]:
    """Make each write fail in turn, except the first, which happens when the log is opened."""
    real = os.replace
    for failing in range(2, 6):
        count = 0

        def fail(*paths: Path, failing: int = failing) -> None:
            nonlocal count
            count += 1
            if count == failing:
                raise error
            real(*paths)

        monkeypatch.setattr(os, "replace", fail)
        yield failing
        monkeypatch.undo()


def test_disk_failure_leaves_state_unchanged(home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    before = files(home / "state/consensus")
    for _ in _failures(monkeypatch, OSError(errno.ENOSPC, "full")):
        assert re.search(r"disk is full.*free", recovery_error(home, "--yes"))
        assert files(home / "state/consensus") == before
        assert not list((home / "state").glob("consensus.*"))


def test_power_loss_leaves_state_unchanged(home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    before = files(home / "state/consensus")
    for _ in _failures(monkeypatch, _PowerLossError()):
        with pytest.raises(_PowerLossError):
            recover(home, "--yes")
        assert files(home / "state/consensus") == before
    assert recover(home, "--yes").exit_code == 0
    assert start_raft(home)[0].role is Role.LEADER


def test_recovery_is_rejected_while_node_runs(home: Path) -> None:
    handle = lock_directory(home / "state")
    try:
        assert recovery_error(home).startswith(f"{home}/state is in use")
    finally:
        os.close(handle)


def test_recovery_is_rejected_without_log(home: Path) -> None:
    shutil.rmtree(home / "state/consensus")
    assert re.search(r"no log.*node1", recovery_error(home, "--yes"))
    shutil.rmtree(home / "state")
    assert re.search(r"no log.*node1", recovery_error(home, "--yes"))
    assert not load(home / "node.toml").state.exists()


def test_recovery_is_rejected_with_raftos_engine(home: Path) -> None:
    file, secret = home / "node.toml", home / "secret"
    secret.write_bytes(bytes(32))
    config = load(file)
    raftos = replace(config.consensus, engine="raftos", raftos_secret=secret)
    file.write_text(template.render(replace(config, consensus=raftos)))
    assert re.search(r"raftos .*not support", recovery_error(home))


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can change a file's owner")
def test_recovery_as_root_preserves_file_ownership(home: Path) -> None:
    for path in (home / "state", *(home / "state").rglob("*")):
        os.chown(path, 1234, 1234)
    assert recover(home, "--yes").exit_code == 0
    directory = home / "state/consensus"
    assert {path.stat().st_uid for path in (directory, *directory.iterdir(), home / "state/consensus.former")} == {1234}


def test_corrupt_log_is_rejected_and_left_unchanged(home: Path) -> None:
    log = home / "state/consensus/log"
    log.write_bytes(log.read_bytes()[:100] + b"damaged" + log.read_bytes()[107:])
    before = files(home / "state/consensus")
    assert "log is corrupt" in recovery_error(home, "--yes")
    assert files(home / "state/consensus") == before
