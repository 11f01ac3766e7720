"""After a temporary disk failure, data reported as durable is on the disk and not just in the page cache."""

from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from appliance.cluster.consensus.wal import ConsensusLog
from appliance.cluster.raft.hard_state import HardState
from appliance.cluster.raft.messages import Entry
from appliance.cluster.raft.snapshot import Compaction, Snapshot
from appliance.common.errors import OperatorError, StateError
from appliance.common.ids import compute_digest
from appliance.consent.approvals import APPROVALS_DIR, Approvals
from appliance.federation.secagg.share_store import CohortSecrets, ShareStore
from appliance.federation.storage.models import ModelStore
from appliance.federation.storage.updates import PendingUpdate, Residual, ResidualStore, UpdateStore
from appliance.protocol.study import Study
from tests.memberships import make_membership
from tests.unit.system.failing_disk import FailingDisk, failing_disk

LARGE = bytes(range(256)) * 400
"""Larger than a block, so that writing it allocates new blocks."""
STUDY = Study("digits")

pytestmark = pytest.mark.slow


@pytest.fixture
def disk(tmp_path: Path) -> Iterator[FailingDisk]:
    with failing_disk(tmp_path) as disk:
        yield disk


def _read_log(directory: Path) -> tuple[HardState, list[Entry], Snapshot | None]:
    with ConsensusLog(directory) as log:
        return log.hard_state, list(log.recovered.entries), log.recovered.snapshot


def test_log_reopened_after_write_failure_is_durable(disk: FailingDisk) -> None:
    """The entries whose write failed are still in the page cache, and a restarted node acknowledges them."""
    directory = disk.mount_point / "consensus"
    with ConsensusLog(directory) as log:
        log.save(HardState(1, "node0"), None, None, [Entry(1, 1, "data", b"small")])
        with disk.failing(), pytest.raises(StateError, match=r"can't write .*log: "):
            log.save(None, None, None, [Entry(index, 1, "data", LARGE[:1024]) for index in range(2, 102)])
    state, entries, _ = _read_log(directory)
    assert len(entries) == 101
    with disk.after_power_loss() as rebooted:
        assert _read_log(rebooted / "consensus") == (state, entries, None)


def _save_vote(directory: Path) -> None:
    with ConsensusLog(directory) as log:
        log.save(HardState(3, "node1"), None, None, [])


def _save_snapshot(directory: Path) -> None:
    snapshot = Snapshot(4, 2, make_membership("ab"), {"a": 1}, "a", {}, LARGE)
    with ConsensusLog(directory) as log:
        log.save(HardState(2, None, commit=4), Compaction(snapshot, snapshot.point, ()), None, [])


def _save_update(directory: Path) -> None:
    store = UpdateStore(directory)
    with store.weights.open_incoming() as incoming:
        incoming.write(LARGE)
        store.save(PendingUpdate(bytes(16), "digits", 7, compute_digest(b"base"), 12_000, b""), incoming.commit())


def test_discarded_update_and_deleted_models_stay_deleted(disk: FailingDisk) -> None:
    models = ModelStore(disk.mount_point / "models")
    _save_update(disk.mount_point / "update")
    models.mark_for_deletion({models.put(LARGE), models.put(LARGE[1:])})
    UpdateStore(disk.mount_point / "update").discard(bytes(16))
    with disk.after_power_loss() as rebooted:
        assert list((rebooted / "update").iterdir()) == []
    models.delete_marked()
    with disk.after_power_loss() as rebooted:
        assert list((rebooted / "models").iterdir()) == []


@pytest.mark.parametrize(
    ("write", "read"),
    [
        (_save_vote, lambda folder: _read_log(folder)[0].voted_for),
        (_save_snapshot, lambda folder: _read_log(folder)[2]),
        (lambda folder: ModelStore(folder).put(LARGE), lambda folder: ModelStore(folder).get(compute_digest(LARGE))),
        (_save_update, lambda folder: UpdateStore(folder).get("digits")),
        (
            lambda folder: ResidualStore(folder).put_next(Residual(bytes(16), "digits", bytes(32), memoryview(LARGE))),
            lambda folder: (folder / "digits.residual-next").read_bytes(),
        ),
        (
            lambda folder: ShareStore(folder).save(CohortSecrets(bytes(32), 5, bytes(32), (bytes(98),))),
            lambda folder: ShareStore(folder).release_for_unmasking(5, bytes(32), ""),
        ),
        (
            lambda folder: Approvals(folder, "ask").add(STUDY, "alice"),
            lambda folder: [path.read_bytes() for path in (folder / APPROVALS_DIR).iterdir()],
        ),
    ],
    ids=["vote", "snapshot", "model", "pending update", "residual", "seed shares", "approval"],
)
def test_write_retried_after_failure_is_durable(
    disk: FailingDisk, write: Callable[[Path], object], read: Callable[[Path], object]
) -> None:
    directory = disk.mount_point / "some"
    directory.mkdir()
    with disk.failing(), pytest.raises(OperatorError):
        write(directory)
    write(directory)
    stored = read(directory)
    assert stored
    with disk.after_power_loss() as rebooted:
        assert read(rebooted / "some") == stored
