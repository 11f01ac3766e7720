"""A study's unfinished work at the trainer: a checkpoint, a result that the node may lack, or a script's state."""

import logging
import shutil
from pathlib import Path

import msgspec
from msgspec.structs import replace

from appliance.common.errors import StateError
from appliance.common.ids import Digest, compute_digest
from appliance.protocol.data_reports import DataReport
from appliance.protocol.model_metadata import TRAINING_ROUND
from appliance.protocol.study import Study
from appliance.site.client import Site
from appliance.site.own_model import pending_path
from appliance.site.work_orders import IdlePolicy, WorkOrder
from appliance.site.yielding import yielded_path
from appliance.system.checksummed import Absent
from appliance.system.files import remove_durably, state_errors
from appliance.system.own_files import find_own_files
from appliance.trainer.loading.scratch_directory import SCRATCH_DIR
from appliance.trainer.loading.working_copies import PINNED_COPY_PREFIX
from appliance.trainer.loading.workspace import CHECKPOINT_DIR, KEPT_STATE_PREFIX
from appliance.trainer.programs.study_state import info_decoder
from appliance.trainer.training.checkpoint import CheckpointHeader, CheckpointStore, TrainingId

_FILE_NAME = "(study|private)-[0-9a-f]{64}"
_RESULT_ORIGIN = compute_digest(b"large result")
"""The ``TrainingId.origin`` of a file with a record's length, a ``StoredResult`` without weights, and the weights."""
_INLINE_RESULT_ORIGIN = compute_digest(b"private result")
"""The origin of a file that holds a whole ``StoredResult``, as releases up to 0.8 stored it. It is only read."""
_LENGTH_BYTES = 4

log = logging.getLogger(__name__)


class StoredResult(msgspec.Struct, frozen=True, omit_defaults=True):
    """The result of a work order. With a privacy budget it has no statistics, because the ledger holds them.

    Attributes:
        started_at, kind: those of the order.
        config: ``Trainer.config_digest``.
        report: the state of the data from which the result was computed.
        failure: why a private round has failed after it was charged. It then has no weights.
    """

    started_at: float
    config: Digest
    weights: bytes
    kind: str = TRAINING_ROUND
    samples: int = 0
    counts: bytes = b""
    withheld_counts: bytes = b""
    report: DataReport | None = None
    failure: str = ""


_result_decoder = msgspec.msgpack.Decoder(StoredResult)


def open_store(directory: Path, study: Study) -> CheckpointStore:
    """Return a study's store. Raises StateError."""
    prefix = "study" if study.privacy.epsilon is None else "private"  # stored files have these names
    hex_digest = study.digest.removeprefix("sha256:")
    return CheckpointStore(directory, f"{prefix}-{hex_digest}")


def training_id(order: WorkOrder, origin: Digest) -> TrainingId:
    """Identify a run by its study's own round: the cluster's number changes if another study runs in between."""
    return TrainingId(round=order.study_round, base=order.base or "", origin=origin)


def save_result(store: CheckpointStore, order: WorkOrder, result: StoredResult) -> None:
    """Replace the checkpoint with the round's result. A failure does not stop the work."""
    record = msgspec.msgpack.encode(replace(result, weights=b""))  # a MessagePack field holds less than 4 GiB
    length = len(record).to_bytes(_LENGTH_BYTES, "little")

    header = CheckpointHeader(training=training_id(order, _RESULT_ORIGIN), epoch=0, batches=0)
    try:
        store.save(header, length, record, result.weights)
    except StateError as error:
        log.warning("can't store the result, so this round may have to be trained again: %s", error)


def load_result(store: CheckpointStore, order: WorkOrder) -> StoredResult | None:
    """Return the stored result of an order's round, which may be from another start of the study. Raises StateError."""
    checkpoint = store.load()
    if isinstance(checkpoint, Absent):
        return None

    if checkpoint.header.training == training_id(order, _INLINE_RESULT_ORIGIN):
        result = _result_decoder.decode(checkpoint.tensors)
    elif checkpoint.header.training == training_id(order, _RESULT_ORIGIN):
        result = _decode_result(memoryview(checkpoint.tensors))
    else:
        return None
    return result if result.kind == order.kind else None


def _decode_result(content: memoryview) -> StoredResult:
    record_end = _LENGTH_BYTES + int.from_bytes(content[:_LENGTH_BYTES], "little")
    record = _result_decoder.decode(content[_LENGTH_BYTES:record_end])
    return replace(record, weights=bytes(content[record_end:]))


class CheckpointPruner:
    """Deletes the files of the studies that have finished, were amended or deleted, or that this site has refused.

    A script's kept state stays for as long as an amendment may continue its study.
    """

    def __init__(self, trainer_dir: Path, grace_s: float) -> None:
        """``grace_s`` is how long a study must be missing from the node's list, which lags after a restore."""
        self._directory = trainer_dir / CHECKPOINT_DIR
        self._scratch_parent = trainer_dir / SCRATCH_DIR
        self._grace_s = grace_s
        self._missing_since: dict[Path, float] = {}

    def prune(self, site: Site, policy: IdlePolicy, now: float) -> None:
        """Raises OperatorError."""
        paths = find_own_files(self._directory, _FILE_NAME)
        paths += self._directory.glob(KEPT_STATE_PREFIX + "[0-9a-f]" * 64)
        paths += self._scratch_parent.glob(PINNED_COPY_PREFIX + "[0-9a-f]" * 64)
        if not paths:
            return
        info = info_decoder.decode(site.ask("GET", "/v1/site"))
        if info.studies is None or policy.studies is None:
            return

        names = {digest: name for name, digest in policy.studies.items() if name in info.studies}
        for amended in policy.revisions.keys() & info.studies.keys():
            names.update(dict.fromkeys(policy.revisions[amended], amended))

        missing_since = {}
        for path in paths:
            _, _, hex_digest = path.name.partition("-")
            digest = f"sha256:{hex_digest}"
            name = names.get(digest)
            is_kept_state = path.name.startswith(KEPT_STATE_PREFIX)
            if is_kept_state and name in info.continuable:
                continue

            if name is None or (digest != policy.studies.get(name) and not is_kept_state):
                missing_since[path] = self._missing_since.get(path, now)
                has_ended = now >= missing_since[path] + self._grace_s
            else:
                script_continues = pending_path(path, name).exists() or yielded_path(path, name).exists()
                is_done = info.studies[name] == "finished" and not script_continues
                has_ended = name in info.refused or is_done
            if has_ended:
                _remove(path)
        self._missing_since = missing_since


def _remove(path: Path) -> None:
    if path.is_dir() and not path.is_symlink():
        with state_errors("remove", path):
            shutil.rmtree(path)
    else:
        remove_durably(path)
