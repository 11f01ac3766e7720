"""Collected updates are encrypted on disk, deleted when the round ends, and checked for corruption."""

import errno
import os
import tracemalloc
from pathlib import Path

import pytest

from appliance.common.errors import ApplianceError, DiskFullError, StateError
from appliance.common.settings import Aggregation, StrategyName
from appliance.exchange.interfaces import KeyPool
from appliance.storage import temp_files
from tests.unit.exchange.test_jobs import Pair, changed, count


def files_of(pair: Pair) -> list[Path]:
    """Return the aggregator's open files that hold updates."""
    open_files = [Path("/proc/self/fd", name) for name in os.listdir("/proc/self/fd")]
    folder = str(pair.folder / "collected")
    return [file for file in open_files if os.path.lexists(file) and os.readlink(file).startswith(folder)]


@pytest.fixture
def pair(tmp_path: Path, keys: KeyPool) -> Pair:
    pair = Pair(tmp_path, keys)
    pair.start_round()
    return pair


def test_update_is_not_stored_in_plaintext(pair: Pair) -> None:
    weights = changed(pair, lambda array: array + 1)
    count(pair, weights)
    [file] = files_of(pair)
    content = file.read_bytes()
    assert len(content) > len(weights)
    assert not any(weights[at : at + 32] in content for at in range(0, len(weights) - 32, 4096))


def test_update_files_are_released_after_aggregation(pair: Pair) -> None:
    weights = changed(pair, lambda array: array)
    count(pair, weights, weights)
    assert len(files_of(pair)) == 2
    assert pair.leader.aggregate().digest == pair.base
    assert files_of(pair) == []


@pytest.mark.parametrize("outcome", ["rejected", "round reopened", "term ended"])
def test_update_file_is_released_if_update_is_never_aggregated(pair: Pair, outcome: str) -> None:
    opened = pair.deliver(pair.keep(changed(pair, lambda array: array)))
    assert len(files_of(pair)) == 1
    match outcome:
        case "rejected":
            assert pair.leader.seal_receipt(opened.handle, accepted=False, reason="late") is not None
        case "round reopened":
            pair.leader.add_update(opened.handle)
            pair.start_round()
        case _:
            pair.leader.end_term()
    assert files_of(pair) == []


def test_invalid_update_leaves_no_file(pair: Pair) -> None:
    assert pair.deliver(pair.keep(b"rubbish")).rejection
    assert files_of(pair) == []


@pytest.mark.parametrize("strategy", ["mean", "median"])
def test_corrupted_update_file_fails_round_and_next_round_succeeds(
    tmp_path: Path, keys: KeyPool, strategy: StrategyName
) -> None:
    pair = Pair(tmp_path, keys, Aggregation(strategy))
    weights = changed(pair, lambda array: array)
    pair.start_round()
    count(pair, weights, weights, weights)
    file = files_of(pair)[1]
    size = file.stat().st_size
    with file.open("r+b") as damaged:
        damaged.seek(size // 2)
        damaged.write(b"damaged")
    with pytest.raises(StateError, match="is damaged: check the disk"):
        pair.leader.aggregate()
    with pytest.raises(ApplianceError, match="could not be added"):
        pair.leader.aggregate()
    assert files_of(pair) == []
    pair.start_round()
    count(pair, weights, weights, weights)
    assert pair.leader.aggregate().digest == pair.base


def test_full_disk_raises_and_same_update_succeeds_on_retry(pair: Pair, monkeypatch: pytest.MonkeyPatch) -> None:
    def full(handle: int, content: bytes) -> None:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    update = pair.keep(changed(pair, lambda array: array))
    with monkeypatch.context() as without_space:
        without_space.setattr(temp_files, "write_fully", full)
        with pytest.raises(DiskFullError):
            pair.deliver(update)
    opened = pair.deliver(update)
    pair.leader.add_update(opened.handle)
    assert pair.leader.aggregate().digest == pair.base


def test_memory_does_not_grow_with_number_of_updates(pair: Pair) -> None:
    weights = changed(pair, lambda array: array)
    tracemalloc.start()
    try:
        for _ in range(8):
            count(pair, weights)
        held, _ = tracemalloc.get_traced_memory()
        tracemalloc.reset_peak()
        pair.leader.aggregate()
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    # One decrypted chunk and some objects for each of the eight, then the model twice: as arrays and as bytes.
    assert held < 8 * 300_000, "the updates are in memory"
    assert peak - held < 2 * len(weights) + 8 * 600_000
