"""Records which samples trained each study's models, so that they don't validate a study that starts from one.

trained-samples/STUDY_DIGEST    the ``WorkOrder.origins`` of the study's latest start
trained-samples/START_ID        the keys of the samples that trained in that start, and of those that validated
"""

import contextlib
import logging
import re
import shutil
from collections.abc import Callable, Iterable, Iterator, Mapping
from pathlib import Path
from typing import TypeVar

import msgspec
import numpy as np
import torch
from msgspec import Struct
from numpy.typing import NDArray
from torch import Tensor

from appliance.common.data_problems import DataError, Overlap
from appliance.common.errors import StateError
from appliance.protocol.settings import Data
from appliance.protocol.study import Study
from appliance.site.work_orders import UNKNOWN_ORIGIN, WorkOrder, start_id
from appliance.system.checksummed import read_or_default, write_checksummed
from appliance.system.files import prepare_directory, remove_durably, state_errors
from appliance.tables.report_lines import warning_line
from appliance.trainer.datasets.sample_datasets import Batch, Rows, Samples, Stored
from appliance.trainer.evaluation.evaluator import MIN_VALIDATION_SAMPLES
from appliance.trainer.evaluation.sample_keys import Keys, count_in, earlier_copies, find_keys, merge
from appliance.trainer.task import Task

TRAINED_SAMPLES_DIR = "trained-samples"
"""Relative to the trainer's state directory."""
MAX_FILES, MAX_BYTES = 2000, 2**30
"""Beyond these, the oldest files are removed."""

_FILE_NAME = re.compile(r"[0-9a-f]{64}(-[0-9.]+)?")
_MAGIC = b"p2pfl-node trained samples 1\n"
_CHANGED = "training rows were edited or removed since, and an edited row is not recognized"
T = TypeVar("T")
FindTrained = Callable[[Keys], tuple[NDArray[np.bool_], str]]
"""``SampleHistory.find_trained`` for one study and one table or directory."""

log = logging.getLogger(__name__)


class _Origins(Struct, frozen=True):
    started_at: float
    origins: dict[str, bool]


class _Record(Struct, frozen=True):
    """
    Attributes:
        sources: the dataset's name and its paths.
        is_complete: whether it covers all of this site's rounds in the study.
    """

    sources: frozenset[str]
    is_complete: bool
    training: bytes = b""
    validation: bytes = b""


class SampleHistory:
    """What this site knows about the samples behind one study's models. Methods raise StateError.

    Attributes:
        overlap: the result of ``remove_trained``, which other sites may learn.
        removed_samples: the number of samples that it has removed, which they may not.
    """

    def __init__(self, trainer_dir: Path, study: Study) -> None:
        self._directory, self._study = trainer_dir / TRAINED_SAMPLES_DIR, study
        self._origins_file = study.digest.removeprefix("sha256:")
        self._sources = frozenset[str]()
        self._training: Keys | None = None
        self._validation: Keys | None = None
        self._candidates = np.empty(0, np.uint64)
        self._recorded = "", False
        self.overlap: Overlap = "none"
        self.removed_samples = 0

    def begin(self, order: WorkOrder) -> bool:
        """Store a study's origins at its first work; return whether they differ from those of an earlier start.

        They then stay, so that deleting an origin does not change the validation set.
        """
        if self._study.initial is None:
            return False
        stored = self._read(self._origins_file, _Origins)
        if stored is not None and stored.started_at == order.started_at and order.kind != "first":
            return False
        origins = order.origins or {UNKNOWN_ORIGIN: True}
        self._write(self._origins_file, _Origins(order.started_at, origins))
        return stored is None or stored.origins != origins

    def copy_records(self, trainer_dir: Path, parent: Study, started_at: float) -> None:
        """Take the place of ``begin`` without a node: copy a real trainer's records of a study and of its origins.

        Only the copies are parsed, because that may move a damaged file. A file that can't be copied counts as missing.
        """
        prepare_directory(self._directory)
        earlier = SampleHistory(self._directory.parent, parent)
        self._copy(trainer_dir, earlier._origins_file)

        origins = earlier._origins_of_models(started_at)
        for name in filter(_FILE_NAME.fullmatch, origins):
            self._copy(trainer_dir, name)
        self._write(self._origins_file, _Origins(started_at=0.0, origins=origins))

    def _copy(self, trainer_dir: Path, name: str) -> None:
        with contextlib.suppress(OSError):
            shutil.copyfile(trainer_dir / TRAINED_SAMPLES_DIR / name, self._directory / name)

    def identify(self, task: Task, data: Data) -> None:
        """Compute the keys of a task's samples, as it was loaded.

        A task that holds only a part of its files has ``file_keys``: those of the training rows of all shards, and
        those of the whole file from which its validation set comes.
        """
        self._sources = frozenset(str(each) for each in (self._study.task.data, data.path, data.held_out) if each)
        self._validation, file_keys = find_keys(task, task.held_out), getattr(task, "file_keys", None)
        if file_keys is not None:
            self._training, self._candidates = file_keys
        elif self._validation is not None and (training := find_keys(task, task.training)) is not None:
            self._training, self._candidates = training, np.concatenate([training, self._validation])

    def remove_trained(self, task: Task) -> None:
        """Remove the samples that trained the initial model from a task's validation set.

        Raises DataError if too few remain.
        """
        if self._study.initial is None:
            return
        name, is_private = self._study.name, self._study.privacy.epsilon is not None
        records, doubt = self._find_records(self._origins(None))
        keys = find_keys(task, task.held_out)
        if keys is None or self._training is None:
            if any(record.training or not record.is_complete for record in records):
                doubt = "the task's samples can't be identified, because its sample_ids gives none"
            is_trained, has_changed = np.zeros(len(task.held_out), np.bool_), False
        else:
            is_trained = _find_trained(records, keys, self._candidates)
            present = np.concatenate([self._training, self._candidates])
            has_changed = _has_changed(records, keys[~is_trained], present, self._sources)
            self._validation = keys[~is_trained]
        # Under differential privacy, other sites may learn only what does not depend on the rows.
        if doubt or (has_changed and not is_private):
            self.overlap = "unknown"
        elif is_trained.any() and not is_private:
            self.overlap = "removed"
        if doubt or has_changed:
            log.warning("study %s: validation rows may have trained its initial model: %s", name, doubt or _CHANGED)
        if not is_trained.any():
            return
        text = f"{is_trained.sum()} of {len(is_trained)} validation rows trained the initial model of {name}"
        kept = torch.from_numpy(np.flatnonzero(~is_trained))
        if not len(kept) or (not is_private and len(kept) < MIN_VALIDATION_SAMPLES <= len(is_trained)):
            raise DataError(
                f"{text}, so too few remain; use the earlier study's split (task.options held_out and split, and the "
                "dataset's seed in node.toml), or add new rows",
                "trained-rows",
            )
        log.warning("%s, and are left out", text)
        self.removed_samples = int(is_trained.sum())
        dataset = task.held_out
        task.held_out = Samples(*next(dataset.batches([kept]))) if type(dataset) is Samples else _Subset(dataset, kept)

    def record(self, order: WorkOrder, *, trains: bool) -> None:
        """Add the task's samples to the study's record. Call this before anything that they train is released."""
        name = start_id(self._study.digest, order.started_at)
        if (name, trains) == self._recorded:
            return
        record = self._read(name, _Record) or _Record(self._sources, not order.has_trained)
        if trains and self._training is not None and self._validation is not None:
            pairs = (record.training, self._training), (record.validation, self._validation)
            keys = (merge(_keys(old), new).astype("<u8").tobytes() for old, new in pairs)
            record = _Record(record.sources | self._sources, record.is_complete, *keys)
        elif trains:
            record = msgspec.structs.replace(record, is_complete=False)
        self._write(name, record)
        self._recorded = name, trains

    def find_trained(self, started_at: float, table: Path, keys: Keys) -> tuple[NDArray[np.bool_], str]:
        """Return a mask of a table's rows that trained the study's models, and why it may be incomplete, or ""."""
        try:
            records, doubt = self._find_records(self._origins_of_models(started_at))
        except StateError as error:  # prediction needs no access to the trainer's directory
            return np.zeros(len(keys), np.bool_), str(error)
        is_trained = _find_trained(records, keys, keys)
        has_changed = _has_changed(records, keys[~is_trained], keys, frozenset([str(table.absolute())]))
        return is_trained, doubt or _CHANGED * has_changed

    def _origins_of_models(self, started_at: float) -> dict[str, bool]:
        own = {start_id(self._study.digest, started_at): not self._study.is_evaluation_only}
        return own | self._origins(started_at)

    def _origins(self, started_at: float | None) -> dict[str, bool]:
        if self._study.initial is None:
            return {}
        stored = self._read(self._origins_file, _Origins)
        return stored.origins if stored and started_at in (None, stored.started_at) else {UNKNOWN_ORIGIN: True}

    def _find_records(self, origins: Mapping[str, bool]) -> tuple[list[_Record], str]:
        """Return the records of these studies, and why they may be incomplete, or ""."""
        # The names come from the node, so they may only select existing files.
        with state_errors("read", self._directory):
            try:
                stored = {path.name for path in self._directory.iterdir()}
            except FileNotFoundError:
                stored = set()
        names = {name for name in stored & origins.keys() if "-" in name}
        records = {name: record for name in names if (record := self._read(name, _Record))}
        lacking = {name for name, has_trained in origins.items() if has_trained} - records.keys()
        if UNKNOWN_ORIGIN in lacking:
            return [*records.values()], "the model descends from a foreign file, or from a deleted or older study"
        is_complete = not lacking and all(record.is_complete for record in records.values())
        return [*records.values()], "" if is_complete else "this site has no complete record of the training rows"

    def _read(self, name: str, kind: type[T]) -> T | None:
        return read_or_default(None, self._directory / name, _MAGIC, msgspec.msgpack.Decoder(kind).decode)

    def _write(self, name: str, content: Struct) -> None:
        prepare_directory(self._directory)
        write_checksummed(self._directory / name, _MAGIC, msgspec.msgpack.encode(content))
        records = [path for path in self._directory.iterdir() if _FILE_NAME.fullmatch(path.name)]
        size = 0
        for count, path in enumerate(sorted(records, key=lambda each: -each.stat().st_mtime), 1):
            size += path.stat().st_size
            if (count > MAX_FILES or size > MAX_BYTES) and path.name != name:
                remove_durably(path)


def leave_out_trained(labels: NDArray[np.int64], keys: Keys, find: FindTrained, noun: str) -> Iterator[str]:
    """Set the labels of the samples that trained a model to -1, and yield what a reader of the results must know."""
    labelled = np.flatnonzero(labels >= 0)
    is_trained, doubt = find(keys[labelled])
    if doubt:
        yield warning_line(f"these results may include {noun} that trained the model: {doubt}")
    if is_trained.all():
        yield warning_line(
            f"all labelled {noun} equal {noun} that trained the model, so these results are too optimistic"
        )
    elif is_trained.any():
        labels[labelled[is_trained]] = -1
        yield f"without the {is_trained.sum()} {noun} that trained the model,"


def _keys(content: bytes) -> Keys:
    return np.frombuffer(content, "<u8")


def _find_trained(records: Iterable[_Record], keys: Keys, candidates: Keys) -> NDArray[np.bool_]:
    """Return a mask of the samples that trained a model. ``candidates`` are those from which ``keys`` were drawn.

    Equal samples can't be told apart, so as many of them stay as have not trained. One sample more or less in any of
    the sets therefore changes the result by at most one sample, on which differential privacy relies.
    """
    copies, index, is_trained = count_in(keys, candidates), earlier_copies(keys), np.zeros(len(keys), np.bool_)
    for record in records:
        trained, validated = count_in(keys, _keys(record.training)), count_in(keys, _keys(record.validation))
        is_trained |= (trained > 0) & (index >= np.maximum(copies - trained, validated))
    return is_trained


def _has_changed(records: Iterable[_Record], keys: Keys, present: Keys, sources: frozenset[str]) -> bool:
    """Return whether some of ``keys`` may be edited training samples: they are new, and training samples are gone."""
    for record in records:
        is_present = count_in(_keys(record.training), present) > 0
        is_same_data = bool(sources & record.sources) or is_present.any()
        if is_same_data and not is_present.all() and not count_in(keys, _keys(record.validation)).all():
            return True
    return False


class _Subset(Stored):
    """Some samples of a lazily loaded dataset."""

    def __init__(self, dataset: Rows, indices: Tensor) -> None:
        super().__init__(indices, collate_fn=getattr(dataset, "collate_fn", None))
        self._whole, self._indices = dataset, indices

    def batches(self, places: Iterable[Tensor], seed: int = 0) -> Iterator[Batch]:
        """See ``Rows.batches``."""
        return self._whole.batches((self._indices[each] for each in places), seed)

    def digest(self) -> bytes:
        """See ``Rows.digest``."""
        return self._whole.digest() + Samples(self._indices, self._indices).digest()
