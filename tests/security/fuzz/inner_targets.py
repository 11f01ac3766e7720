"""Targets for parsers behind a check that a fuzzer cannot pass: a checksum, a key, or consensus on an entry.

The targets satisfy the check themselves, since anyone who can write files can compute a checksum and members have keys.
"""

import contextlib
import hashlib
from pathlib import Path

import msgspec

from appliance.cluster.raft import messages as consensus_messages
from appliance.common.errors import StateError
from appliance.common.ids import Monotonic
from appliance.federation.exchanges import create_collector, create_submitters
from appliance.federation.rounds.core import NodeCore
from appliance.federation.storage.updates import Residual, ResidualStore, UpdateStore
from appliance.protocol.model_metadata import GlobalModel
from appliance.protocol.settings import Consensus
from appliance.protocol.study import InitialModel, Study
from appliance.task_types.registry import task_type
from appliance.trainer.datasets import shards
from appliance.trainer.training.checkpoint import Checkpoint, CheckpointStore

_NOW = Monotonic(100.0)
_entries_decoder = msgspec.msgpack.Decoder(list[bytes])


def kept_update(content: bytes, scratch: Path) -> None:
    """Fuzz the pending update: a record wrapped in a valid checksum, or the raw file."""
    magic = b"p2pfl-node kept update 2\n"
    file_content = content if content.startswith(magic) else magic + hashlib.sha256(content).digest() + content
    directory = scratch / "updates"
    store = UpdateStore(directory)
    weights = store.weights.put(b"weights")
    (directory / "update").write_bytes(file_content)
    loaded = store.load()
    if not loaded:
        assert not (directory / "update").exists(), "an unreadable file must be moved away"
        return
    store.save(loaded[0], weights)
    reloaded = store.load()
    assert msgspec.msgpack.encode(reloaded) == msgspec.msgpack.encode(loaded)


def residual(content: bytes, scratch: Path) -> None:
    """Fuzz the compression residual: a record wrapped in a valid checksum, or the raw file."""
    magic = b"p2pfl-node residual 1\n"
    file_content = content if content.startswith(magic) else magic + hashlib.sha256(content).digest() + content
    directory = scratch / "residuals"
    store = ResidualStore(directory)
    (directory / "digits.residual").write_bytes(file_content)
    loaded = store.get("digits")
    if not isinstance(loaded, Residual):
        assert not (directory / "digits.residual").exists(), "an unreadable file must be moved away"
        return
    store.put_next(loaded)
    store.resolve_next(loaded.update_id, loaded.key_id)


def checkpoint(content: bytes, scratch: Path) -> None:
    """Fuzz the training checkpoint: header and tensors wrapped in a valid checksum, or the raw file."""
    magic = b"p2pfl-node checkpoint 1\n"
    file_content = content if content.startswith(magic) else magic + hashlib.sha256(content).digest() + content
    directory = scratch / "training"
    store = CheckpointStore(directory)
    (directory / "checkpoint").write_bytes(file_content)
    loaded = store.load()
    if not isinstance(loaded, Checkpoint):
        assert not (directory / "checkpoint").exists(), "an unreadable file must be moved away"
        return
    store.save(loaded.header, loaded.tensors)
    assert store.load() == loaded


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
    for study_state in core.studies.by_name.values():
        exported = [study_state.study, study_state.initial, *study_state.lineage.entries]
        kinds = [Study, InitialModel, *(GlobalModel for _ in study_state.lineage.entries)]
        for each, kind in zip(exported, kinds, strict=True):
            assert msgspec.json.decode(msgspec.json.encode(each), type=kind) == each
    restored = _new_core()
    restored.restore(core.snapshot(), _NOW)
    assert restored.snapshot() == core.snapshot()


def _new_core() -> NodeCore:
    return NodeCore(
        task_traits=task_type,
        create_collector=create_collector,
        create_submitters=create_submitters,
        node="node0",
        cluster="demo",
        members=frozenset({"node0", "node1", "node2"}),
        consensus=Consensus(),
        key_rounds=100,
        term=0,
        pending_updates=(),
        stored=frozenset(),
        now=_NOW,
    )


def shard(content: bytes, scratch: Path) -> None:
    """Fuzz a shard file. An accepted shard must have shapes that training can use."""
    file = scratch / "shard.safetensors"
    file.write_bytes(content)
    try:
        splits = shards.read_shard(file)
    except (OSError, ValueError):
        return
    for each in splits:
        assert each.labels.shape == (len(each),)
        assert each.images.shape == (len(each), 28, 28)
    file.write_bytes(shards.encode_shard(*splits))
    assert shards.encode_shard(*shards.read_shard(file)) == file.read_bytes()
