"""Targets for parsers behind a check that a fuzzer cannot pass: a checksum, a key, or consensus on an entry.

The targets satisfy the check themselves, since anyone who can write files can compute a checksum and members have keys.
"""

import contextlib
import hashlib
from pathlib import Path

import msgspec

from appliance.common.errors import StateError
from appliance.common.ids import Monotonic
from appliance.common.model_metadata import GlobalModel
from appliance.common.settings import Consensus
from appliance.common.study import InitialModel, Study
from appliance.node.core import NodeCore
from appliance.raft import messages as consensus_messages
from appliance.storage.models import PendingUpdate, Residual, ResidualStore, UpdateStore
from appliance.trainer import shards
from appliance.trainer.checkpoint import Checkpoint, CheckpointStore

_NOW = Monotonic(100.0)
_entries_decoder = msgspec.msgpack.Decoder(list[bytes])


def kept_update(content: bytes, scratch: Path) -> None:
    """Fuzz the pending update: a record wrapped in a valid checksum, or the raw file."""
    magic = b"p2pfl-node kept update 2\n"
    whole = content if content.startswith(magic) else magic + hashlib.sha256(content).digest() + content
    folder = scratch / "updates"
    store = UpdateStore(folder)
    weights = store.weights.put(b"weights")
    (folder / "update").write_bytes(whole)
    found = store.get()
    if not isinstance(found, PendingUpdate):
        assert not (folder / "update").exists(), "an unreadable file must be moved away"
        return
    store.save(found, weights)
    again = store.get()
    assert msgspec.msgpack.encode(again) == msgspec.msgpack.encode(found)


def residual(content: bytes, scratch: Path) -> None:
    """Fuzz the compression residual: a record wrapped in a valid checksum, or the raw file."""
    magic = b"p2pfl-node residual 1\n"
    whole = content if content.startswith(magic) else magic + hashlib.sha256(content).digest() + content
    folder = scratch / "residuals"
    store = ResidualStore(folder)
    (folder / "residual").write_bytes(whole)
    found = store.get()
    if not isinstance(found, Residual):
        assert not (folder / "residual").exists(), "an unreadable file must be moved away"
        return
    store.put_next(found)
    store.resolve_next(found.update_id, found.key_id)


def checkpoint(content: bytes, scratch: Path) -> None:
    """Fuzz the training checkpoint: header and tensors wrapped in a valid checksum, or the raw file."""
    magic = b"p2pfl-node checkpoint 1\n"
    whole = content if content.startswith(magic) else magic + hashlib.sha256(content).digest() + content
    folder = scratch / "training"
    store = CheckpointStore(folder)
    (folder / "checkpoint").write_bytes(whole)
    found = store.load()
    if not isinstance(found, Checkpoint):
        assert not (folder / "checkpoint").exists(), "an unreadable file must be moved away"
        return
    store.save(found)
    assert store.load() == found


def studies(content: bytes) -> None:
    """Fuzz committed entries and snapshot state. Accepted state must round-trip through JSON and snapshots."""
    with contextlib.suppress(msgspec.MsgspecError, UnicodeDecodeError, RecursionError):
        _check_core(_entries_decoder.decode(content))
    _check_core([content[: consensus_messages.MAX_ENTRY_BYTES]])
    _check_core([], content)


def _check_core(entries: list[bytes], state: bytes | None = None) -> None:
    core = _new_core()
    with contextlib.suppress(StateError):
        if state is not None:
            core.restore(state, _NOW)
        for index, entry in enumerate(entries, start=1):
            core.on_entries_committed([consensus_messages.Entry(index, 1, "data", entry)], _NOW)
    core.tick(_NOW)
    for found in core.studies.by_name.values():
        shown = [found.study, found.initial, *found.lineage.entries]
        kinds = [Study, InitialModel, *(GlobalModel for _ in found.lineage.entries)]
        for each, kind in zip(shown, kinds, strict=True):
            assert msgspec.json.decode(msgspec.json.encode(each), type=kind) == each
    again = _new_core()
    again.restore(core.snapshot(), _NOW)
    assert again.snapshot() == core.snapshot()


def _new_core() -> NodeCore:
    return NodeCore(
        node="node0",
        cluster="demo",
        members=frozenset({"node0", "node1", "node2"}),
        consensus=Consensus(),
        key_rounds=100,
        term=0,
        pending_update=None,
        stored=frozenset(),
        now=_NOW,
    )


def shard(content: bytes, scratch: Path) -> None:
    """Fuzz a shard file. An accepted shard must have shapes that training can use."""
    file = scratch / "shard.safetensors"
    file.write_bytes(content)
    try:
        read = shards.read_shard(file)
    except (OSError, ValueError):
        return
    for each in read:
        assert each.labels.shape == (len(each),)
        assert each.images.shape == (len(each), 28, 28)
    file.write_bytes(shards.encode_shard(*read))
    assert shards.encode_shard(*shards.read_shard(file)) == file.read_bytes()
