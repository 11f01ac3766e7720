"""Collected updates are encrypted on disk, deleted when the round ends, and checked for corruption."""

import errno
import os
import tracemalloc
from pathlib import Path

import pytest

from appliance.common.errors import ApplianceError, DiskFullError, StateError
from appliance.federation.runtime.job_dependencies import KeyPool
from appliance.protocol.settings import Aggregation, StrategyName
from appliance.system import temp_files
from tests.unit.federation.sealed.jobs_helpers import Pair, add_updates, modified_base

pytestmark = pytest.mark.slow


def update_files(pair: Pair) -> list[Path]:
    """Return the aggregator's open files that hold updates."""
    open_files = [Path("/proc/self/fd", name) for name in os.listdir("/proc/self/fd")]
    directory = str(pair.directory / "collected")
    return [file for file in open_files if os.path.lexists(file) and os.readlink(file).startswith(directory)]


@pytest.fixture
def pair(tmp_path: Path, keys: KeyPool) -> Pair:
    pair = Pair(tmp_path, keys)
    pair.start_round()
    return pair


def test_update_is_not_stored_in_plaintext(pair: Pair) -> None:
    weights = modified_base(pair, lambda array: array + 1)
    add_updates(pair, weights)
    [file] = update_files(pair)
    content = file.read_bytes()
    assert len(content) > len(weights)
    assert not any(weights[offset : offset + 32] in content for offset in range(0, len(weights) - 32, 4096))


def test_update_files_are_released_after_aggregation(pair: Pair) -> None:
    weights = modified_base(pair, lambda array: array)
    add_updates(pair, weights, weights)
    assert len(update_files(pair)) == 2
    assert pair.leader.sealed.aggregate().digest == pair.base
    assert update_files(pair) == []


@pytest.mark.parametrize("outcome", ["rejected", "round reopened", "term ended"])
def test_update_file_is_released_if_update_is_never_aggregated(pair: Pair, outcome: str) -> None:
    decrypted = pair.deliver(pair.save_update(modified_base(pair, lambda array: array)))
    assert len(update_files(pair)) == 1
    match outcome:
        case "rejected":
            assert pair.leader.sealed.seal_receipt(decrypted.handle, accepted=False, reason="late") is not None
        case "round reopened":
            pair.leader.sealed.add_update(decrypted.handle)
            pair.start_round()
        case _:
            pair.leader.end_term()
    assert update_files(pair) == []


def test_invalid_update_leaves_no_file(pair: Pair) -> None:
    assert pair.deliver(pair.save_update(b"rubbish")).rejection
    assert update_files(pair) == []


@pytest.mark.parametrize("strategy", ["mean", "median"])
def test_corrupted_update_file_fails_round_and_next_round_succeeds(
    tmp_path: Path, keys: KeyPool, strategy: StrategyName
) -> None:
    pair = Pair(tmp_path, keys, Aggregation(strategy))
    weights = modified_base(pair, lambda array: array)
    pair.start_round()
    add_updates(pair, weights, weights, weights)
    file = update_files(pair)[1]
    size = file.stat().st_size
    with file.open("r+b") as damaged:
        damaged.seek(size // 2)
        damaged.write(b"damaged")
    with pytest.raises(StateError, match=r"damaged.*disk"):
        pair.leader.sealed.aggregate()
    with pytest.raises(ApplianceError, match="could not be added"):
        pair.leader.sealed.aggregate()
    assert update_files(pair) == []
    pair.start_round()
    add_updates(pair, weights, weights, weights)
    assert pair.leader.sealed.aggregate().digest == pair.base


def test_full_disk_raises_and_same_update_succeeds_on_retry(pair: Pair, monkeypatch: pytest.MonkeyPatch) -> None:
    def full(handle: int, content: bytes) -> None:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    update = pair.save_update(modified_base(pair, lambda array: array))
    with monkeypatch.context() as without_space:
        without_space.setattr(temp_files, "write_fully", full)
        with pytest.raises(DiskFullError):
            pair.deliver(update)
    decrypted = pair.deliver(update)
    pair.leader.sealed.add_update(decrypted.handle)
    assert pair.leader.sealed.aggregate().digest == pair.base


def test_memory_does_not_grow_with_number_of_updates(pair: Pair) -> None:
    weights = modified_base(pair, lambda array: array)
    tracemalloc.start()
    try:
        for _ in range(8):
            add_updates(pair, weights)
        retained, _ = tracemalloc.get_traced_memory()
        tracemalloc.reset_peak()
        pair.leader.sealed.aggregate()
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    # One decrypted chunk and some objects for each of the eight, then the model twice: as arrays and as bytes.
    assert retained < 8 * 300_000, "the updates are in memory"
    assert peak - retained < 2 * len(weights) + 8 * 600_000
