"""Records which samples trained each study's models, so that they don't validate a study that starts from one.

A study's *origins* are the earlier studies from which its initial model descends, each with whether this site may have
trained in it. A study that is deleted and started again has the same digest, but is another *start*.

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
from appliance.protocol.model_metadata import INITIAL_MODEL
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
MAX_FILES = 2000
MAX_BYTES = 2**30
"""Beyond either limit, the oldest files are removed."""

_FILE_NAME = re.compile(r"[0-9a-f]{64}(-[0-9.]+)?")
_MAGIC = b"p2pfl-node trained samples 1\n"
_EDITED_ROWS_REASON = "training rows were edited or removed since, and an edited row is not recognized"
T = TypeVar("T")
FindTrained = Callable[[Keys], tuple[NDArray[np.bool_], str]]
"""``SampleHistory.find_trained`` for one study and one table or directory."""

log = logging.getLogger(__name__)


class _Origins(Struct, frozen=True):
    """The ``WorkOrder.origins`` of one start of a study."""

    started_at: float
    origins: dict[str, bool]


class _Record(Struct, frozen=True):
    """The samples that this site has used in one start of a study.

    Attributes:
        sources: the dataset's name and its paths.
        is_complete: whether the record covers all of this site's rounds in the study.
        training, validation: the keys of the samples of each set, as little-endian uint64.
    """

    sources: frozenset[str]
    is_complete: bool
    training: bytes = b""
    validation: bytes = b""


class SampleHistory:
    """What this site knows about the samples behind one study's models. Methods raise StateError.

    Attributes:
        overlap: the result of ``remove_trained``, which other sites may learn.
        removed_samples: the number of samples that ``remove_trained`` has removed. Other sites must not learn it.
    """

    def __init__(self, trainer_dir: Path, study: Study) -> None:
        self._directory = trainer_dir / TRAINED_SAMPLES_DIR
        self._study = study
        self._origins_file = study.digest.removeprefix("sha256:")
        self._sources = frozenset[str]()
        self._training: Keys | None = None
        self._validation: Keys | None = None
        self._candidates = np.empty(0, np.uint64)
        self._recorded_start = ""
        self._has_recorded_training = False
        self.overlap: Overlap = "none"
        self.removed_samples = 0

    def begin(self, order: WorkOrder) -> bool:
        """Store the order's origins; return whether they are new or differ from the stored origins.

        They are stored at the beginning of each start of the study. Later rounds leave them as they are, so that the
        validation set does not change if one of the earlier studies is deleted.
        """
        if self._starts_untrained:
            return False

        stored = self._read(self._origins_file, _Origins)
        is_same_start = stored is not None and stored.started_at == order.started_at
        asks_for_initial_model = order.kind == INITIAL_MODEL
        if is_same_start and not asks_for_initial_model:
            return False

        origins = order.origins or _unknown_origins()
        self._write(self._origins_file, _Origins(started_at=order.started_at, origins=origins))
        return stored is None or stored.origins != origins

    def copy_records(self, trainer_dir: Path, parent: Study, started_at: float) -> None:
        """Take the place of ``begin`` without a node: copy a real trainer's records of a study and of its origins.

        Only the copies are parsed, because that may move a damaged file. A file that can't be copied counts as missing.
        """
        prepare_directory(self._directory)
        earlier = SampleHistory(self._directory.parent, parent)
        self._copy(trainer_dir, earlier._origins_file)

        origins = earlier._origins_of_models(started_at)
        for name in origins:
            if _FILE_NAME.fullmatch(name):
                self._copy(trainer_dir, name)
        self._write(self._origins_file, _Origins(started_at=0.0, origins=origins))

    def _copy(self, trainer_dir: Path, name: str) -> None:
        with contextlib.suppress(OSError):
            shutil.copyfile(trainer_dir / TRAINED_SAMPLES_DIR / name, self._directory / name)

    def identify(self, task: Task, data: Data) -> None:
        """Compute the keys of a task's samples, as it was loaded.

        A task that holds only a part of its files has the pair ``file_keys``: the keys of the training rows of all
        shards, and the keys of the whole file from which its validation set comes.
        """
        sources = (self._study.task.data, data.path, data.held_out)
        self._sources = frozenset(str(source) for source in sources if source)
        self._validation = find_keys(task, task.held_out)

        file_keys: tuple[Keys, Keys] | None = getattr(task, "file_keys", None)
        if file_keys is not None:
            self._training, self._candidates = file_keys
        elif self._validation is not None:
            training = find_keys(task, task.training)
            if training is not None:
                self._training = training
                self._candidates = np.concatenate([training, self._validation])

    def remove_trained(self, task: Task) -> None:
        """Remove the samples that trained the initial model from a task's validation set.

        Raises DataError if too few remain.
        """
        if self._starts_untrained:
            return

        records, doubt = self._find_records(self._origins(started_at=None))
        keys = find_keys(task, task.held_out)
        if keys is None or self._training is None:
            if any(record.training or not record.is_complete for record in records):
                doubt = "the task's samples can't be identified, because its sample_ids gives none"
            is_trained = np.zeros(len(task.held_out), np.bool_)
            has_changed = False
        else:
            is_trained = _find_trained(records, keys, self._candidates)
            present = np.concatenate([self._training, self._candidates])
            untrained_keys = keys[~is_trained]
            has_changed = _may_be_edited(records, untrained_keys, present, self._sources)
            self._validation = untrained_keys

        if doubt:
            self.overlap = "unknown"
        elif not self._is_private:  # with privacy, other sites may learn only what does not depend on the rows
            if has_changed:
                self.overlap = "unknown"
            elif is_trained.any():
                self.overlap = "removed"

        if doubt or has_changed:
            reason = doubt or _EDITED_ROWS_REASON
            log.warning("study %s: validation rows may have trained its initial model: %s", self._study.name, reason)
        if is_trained.any():
            self._remove_from_validation(task, is_trained)

    @property
    def _starts_untrained(self) -> bool:
        return self._study.initial is None

    @property
    def _is_private(self) -> bool:
        return self._study.privacy.epsilon is not None

    def _remove_from_validation(self, task: Task, is_trained: NDArray[np.bool_]) -> None:
        """Replace a task's validation set by its samples that have not trained. Raises DataError if too few remain."""
        removed = int(is_trained.sum())
        text = f"{removed} of {len(is_trained)} validation rows trained the initial model of {self._study.name}"
        kept = torch.from_numpy(np.flatnonzero(~is_trained))

        required = 1
        if not self._is_private and len(is_trained) >= MIN_VALIDATION_SAMPLES:
            required = MIN_VALIDATION_SAMPLES
        if len(kept) < required:
            raise DataError(
                f"{text}, so too few remain; use the earlier study's split (task.options held_out and split, and the "
                "dataset's seed in node.toml), or add new rows",
                "trained-rows",
            )

        log.warning("%s, and are left out", text)
        self.removed_samples = removed
        dataset = task.held_out
        if type(dataset) is Samples:
            features, targets = next(dataset.batches([kept]))
            task.held_out = Samples(features=features, targets=targets)
        else:
            task.held_out = _Subset(dataset, kept)

    def record(self, order: WorkOrder, *, trains: bool) -> None:
        """Add the task's samples to the study's record. Call this before anything that they train is released."""
        name = start_id(self._study.digest, order.started_at)
        if name == self._recorded_start and trains == self._has_recorded_training:
            return

        record = self._read(name, _Record)
        if record is None:
            record = _Record(sources=self._sources, is_complete=not order.has_trained)
        if trains:
            record = self._with_current_samples(record)

        self._write(name, record)
        self._recorded_start = name
        self._has_recorded_training = trains

    def _with_current_samples(self, record: _Record) -> _Record:
        """Return the record with the task's samples added, or marked as incomplete if the samples have no keys."""
        if self._training is None or self._validation is None:
            return msgspec.structs.replace(record, is_complete=False)
        return _Record(
            sources=record.sources | self._sources,
            is_complete=record.is_complete,
            training=_add_keys(record.training, self._training),
            validation=_add_keys(record.validation, self._validation),
        )

    def find_trained(self, started_at: float, table: Path, keys: Keys) -> tuple[NDArray[np.bool_], str]:
        """Return a mask of a table's rows that trained the study's models, and why it may be incomplete, or ""."""
        try:
            records, doubt = self._find_records(self._origins_of_models(started_at))
        except StateError as error:  # prediction needs no access to the trainer's directory
            return np.zeros(len(keys), np.bool_), str(error)

        is_trained = _find_trained(records, keys, candidates=keys)
        source = str(table.absolute())
        has_changed = _may_be_edited(records, keys[~is_trained], present=keys, sources=frozenset([source]))
        if has_changed and not doubt:
            doubt = _EDITED_ROWS_REASON
        return is_trained, doubt

    def _origins_of_models(self, started_at: float) -> dict[str, bool]:
        """Return the origins of the study's own models: this start of the study, and its initial model's origins."""
        own_start = start_id(self._study.digest, started_at)
        may_have_trained = not self._study.is_evaluation_only
        return {own_start: may_have_trained} | self._origins(started_at)

    def _origins(self, started_at: float | None) -> dict[str, bool]:
        """Return the initial model's ``WorkOrder.origins`` in one start of the study; for None, in the latest start."""
        if self._starts_untrained:
            return {}

        stored = self._read(self._origins_file, _Origins)
        if stored is None:
            return _unknown_origins()
        if started_at is not None and started_at != stored.started_at:
            return _unknown_origins()
        return stored.origins

    def _find_records(self, origins: Mapping[str, bool]) -> tuple[list[_Record], str]:
        """Return the records of these studies, and why the records may be incomplete; "" if they are complete."""
        # The names come from the node, so they may only select existing files.
        with state_errors("read", self._directory):
            try:
                stored = {path.name for path in self._directory.iterdir()}
            except FileNotFoundError:
                stored = set()
        # Only the name of a record, a ``start_id``, has a hyphen.
        names = {name for name in stored & origins.keys() if "-" in name}

        records = {}
        for name in names:
            if record := self._read(name, _Record):
                records[name] = record

        needed = {name for name, has_trained in origins.items() if has_trained}
        lacking = needed - records.keys()
        if UNKNOWN_ORIGIN in lacking:
            doubt = "the model descends from a foreign file, or from a deleted or older study"
        elif lacking or not all(record.is_complete for record in records.values()):
            doubt = "this site has no complete record of the training rows"
        else:
            doubt = ""
        return list(records.values()), doubt

    def _read(self, name: str, kind: type[T]) -> T | None:
        """Return a file's content; None if the file is missing or damaged."""
        decoder = msgspec.msgpack.Decoder(kind)
        return read_or_default(None, self._directory / name, _MAGIC, decoder.decode)

    def _write(self, name: str, content: Struct) -> None:
        """Write a file, and remove the oldest other files beyond ``MAX_FILES`` or ``MAX_BYTES``."""
        prepare_directory(self._directory)
        write_checksummed(self._directory / name, _MAGIC, msgspec.msgpack.encode(content))

        records = [path for path in self._directory.iterdir() if _FILE_NAME.fullmatch(path.name)]
        newest_first = sorted(records, key=lambda path: path.stat().st_mtime, reverse=True)
        size = 0
        for count, path in enumerate(newest_first, start=1):
            size += path.stat().st_size
            is_beyond_limit = count > MAX_FILES or size > MAX_BYTES
            if is_beyond_limit and path.name != name:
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


def _unknown_origins() -> dict[str, bool]:
    """Return the origins to assume if none are known: an unknown study, in which this site may have trained."""
    return {UNKNOWN_ORIGIN: True}


def _decode_keys(content: bytes) -> Keys:
    return np.frombuffer(content, "<u8")


def _add_keys(stored: bytes, keys: Keys) -> bytes:
    """Return the union of stored keys and further keys, in the stored form."""
    merged = merge(_decode_keys(stored), keys)
    return merged.astype("<u8").tobytes()


def _find_trained(records: Iterable[_Record], keys: Keys, candidates: Keys) -> NDArray[np.bool_]:
    """Return a mask of the ``keys`` that trained a model. ``candidates`` is the set from which ``keys`` were drawn.

    Equal samples can't be told apart, so as many of them stay as have not trained. One sample more or less in any of
    the sets therefore changes the result by at most one sample, on which differential privacy relies.
    """
    copies = count_in(keys, candidates)
    copy_index = earlier_copies(keys)

    is_trained = np.zeros(len(keys), np.bool_)
    for record in records:
        trained = count_in(keys, _decode_keys(record.training))
        validated = count_in(keys, _decode_keys(record.validation))
        untrained_copies = np.maximum(copies - trained, validated)
        is_trained |= (trained > 0) & (copy_index >= untrained_copies)
    return is_trained


def _may_be_edited(records: Iterable[_Record], keys: Keys, present: Keys, sources: frozenset[str]) -> bool:
    """Return whether some of ``keys`` may be edited training samples: they are new, and training samples are gone."""
    for record in records:
        is_present = count_in(_decode_keys(record.training), present) > 0
        is_same_data = bool(sources & record.sources) or is_present.any()
        if not is_same_data or is_present.all():
            continue

        has_validated = count_in(keys, _decode_keys(record.validation)) > 0
        if not has_validated.all():
            return True
    return False


class _Subset(Stored):
    """Some samples of a lazily loaded dataset."""

    def __init__(self, dataset: Rows, indices: Tensor) -> None:
        super().__init__(indices, collate_fn=getattr(dataset, "collate_fn", None))
        self._whole = dataset
        self._indices = indices

    def batches(self, places: Iterable[Tensor], seed: int = 0) -> Iterator[Batch]:
        """See ``Rows.batches``."""
        indices_in_whole = (self._indices[indices] for indices in places)
        return self._whole.batches(indices_in_whole, seed)

    def digest(self) -> bytes:
        """See ``Rows.digest``."""
        selection = Samples(features=self._indices, targets=self._indices)
        return self._whole.digest() + selection.digest()
