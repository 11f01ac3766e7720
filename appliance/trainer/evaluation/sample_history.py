"""Records which samples trained each study's models, so that they validate neither these models nor their descendants.

A study's *origins* are the earlier studies from which its initial model descends, each with whether this site may have
trained in it. A study that is deleted and started again has the same digest, but is another *start*.
"""

import dataclasses
import logging
from collections.abc import Mapping
from pathlib import Path

import numpy as np
from msgspec.structs import replace

from appliance.common.data_problems import DataError, Overlap
from appliance.common.errors import StateError
from appliance.common.ids import start_id
from appliance.protocol.data_reports import EvaluatedRows
from appliance.protocol.model_metadata import INITIAL_MODEL
from appliance.protocol.settings import Data
from appliance.protocol.study import Study
from appliance.site.work_orders import UNKNOWN_ORIGIN, WorkOrder
from appliance.trainer.datasets.file_snapshot import FileSnapshot
from appliance.trainer.datasets.plain_datasets import wrap_datasets
from appliance.trainer.datasets.rearrangement import rearrange
from appliance.trainer.datasets.sample_count import count_samples
from appliance.trainer.evaluation.data_revision import DataRevision
from appliance.trainer.evaluation.key_arrays import decode_keys, encode_keys
from appliance.trainer.evaluation.loaded_samples import LoadedSamples, Mask, for_validation_only, identify_samples
from appliance.trainer.evaluation.recorded_sides import differs_from, extend_record
from appliance.trainer.evaluation.sample_keys import id_keys
from appliance.trainer.evaluation.sample_records import Details, Origins, Record, RecordStore, local_record_name
from appliance.trainer.evaluation.shared_samples import describe_validation, select_shared
from appliance.trainer.evaluation.side_choice import Sides, decide_private_sides, decide_sides
from appliance.trainer.evaluation.side_rules import REAPPEARED, Comparison
from appliance.trainer.evaluation.unseen_samples import (
    UNIDENTIFIED_REASON,
    can_evaluate_training_set,
    find_task_obstacle,
    find_unseen,
)
from appliance.trainer.task import Task

_EDITED_ROWS_REASON = "training rows were edited or removed since, and an edited row is not recognized"
_INCOMPLETE_REASON = "this site has no complete record of the training rows"
_SHARD_REASON = "this site has a shard of a dataset, and no record of the rows that the other shards have trained"
_UNSEEN_REMEDY = "To evaluate new rows, export only these, as a dataset with another name and path"
_VALIDATION_REMEDY = (
    "A new study without initial validates again. To keep validating through edits, it must split by an identifier "
    "that is the same in every export (id in node.toml)"
)
_LOST_RECORD = Record(sources=frozenset(), is_complete=False)

log = logging.getLogger(__name__)


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class _Assignment:
    """The loaded samples and their sets, with ``Comparison.lost_rows``."""

    samples: LoadedSamples
    sides: Sides
    lost_rows: int


class SampleHistory:
    """What this site knows about the samples behind one study's models. Methods raise StateError.

    An instance serves one load of the data, for the start that ``begin`` has stored. ``assign_sides`` sets the
    attributes, of which other sites may learn only ``overlap``.

    Attributes:
        overlap: whether validation samples were left out because of the initial model, or may have trained a model.
        removed_samples: the number of samples that the split holds out, but that do not validate.
        revision: the changes of the two sets during this start. It is durable once ``record`` has been called.
        has_changed: whether the two sets differ from the sets that were last recorded.
        lacks_validation: whether too few validation samples are left to share metrics.
        warnings: what the site's operator must know about the validation set.
        rows, differs_from_initial: see ``DataState``.
        total_samples: the number of this site's samples, on both sides of the split.
        has_small_cohort: whether an evaluation uses no row, because the cohort is below its minimum counts.
    """

    def __init__(self, trainer_dir: Path, study: Study) -> None:
        self._store = RecordStore(trainer_dir)
        self._study = study
        self._origins_file = study.first_digest.removeprefix("sha256:")
        self._sources = frozenset[str]()
        self._assignment: _Assignment | None = None
        self._lasting_doubt = ""
        self._obstacle = ""
        self._recorded_start = ""
        self._has_recorded_training = False

        self.overlap: Overlap = "none"
        self.removed_samples = 0
        self.revision = DataRevision()
        self.has_changed = False
        self.lacks_validation = False
        self.warnings: list[str] = []
        self.rows: EvaluatedRows = ""
        self.total_samples = 0
        self.differs_from_initial = False
        self.has_small_cohort = False

    @property
    def has_begun(self) -> bool:
        """Whether this site has already worked for this start of the study, or trained in one of its origins."""
        starts = (self._latest_start(), *self._origins(started_at=None))
        return any(map(self._store.has, starts))

    @property
    def _starts_untrained(self) -> bool:
        return self._study.initial is None

    @property
    def _is_private(self) -> bool:
        return self._study.privacy.epsilon is not None

    def begin(self, order: WorkOrder) -> bool:
        """Compare the records with an order. Return whether data that is already loaded must be loaded again."""
        if not self._study.kind.has_model:
            return False
        if order.kind == INITIAL_MODEL and self._study.amends:  # it begins no run
            return False

        has_other_history = self._store_start(order)
        has_found_gap = self._mark_gaps(order)
        return has_other_history or has_found_gap

    def _store_start(self, order: WorkOrder) -> bool:
        """Store the order's start and origins; return whether other records apply than before.

        Later rounds leave the origins as they are, so that the validation set does not change if one of the earlier
        studies is deleted.
        """
        stored = self._store.read(self._origins_file, Origins)
        is_same_start = stored is not None and stored.started_at == order.started_at
        if is_same_start and order.kind != INITIAL_MODEL:
            return False

        starts = (self._latest_start(), start_id(self._study.first_digest, order.started_at))
        has_other_record = not is_same_start and any(map(self._store.has, starts))

        origins: dict[str, bool] = {}
        if not self._starts_untrained:
            origins = order.origins or _unknown_origins()
        start = Origins(started_at=order.started_at, origins=origins, keeps_cohort=order.keeps_cohort is True)
        self._store.write(self._origins_file, start)

        previous = stored or Origins(started_at=0.0, origins={})
        return has_other_record or start != replace(previous, started_at=order.started_at)

    def _mark_gaps(self, order: WorkOrder) -> bool:
        """Mark the records that lack rounds in which this site has trained; return whether there were any."""
        own_start = start_id(self._study.first_digest, order.started_at)
        has_found_gap = order.has_trained and not self._store.has(own_start)
        if has_found_gap:
            self._store.write(own_start, _LOST_RECORD)

        last_rounds = order.last_rounds or {}
        for start, last_round in last_rounds.items():
            if not self._store.has(start) or self._store.read_round(start) >= last_round:
                continue

            record = self._store.read_record(start)
            is_from_earlier_release = record is not None and not record.details  # which stores no round
            if not is_from_earlier_release:
                self._store.write(start, replace(record or _LOST_RECORD, is_complete=False))
                has_found_gap = True
            self._store.write_round(start, last_round)
        return has_found_gap

    def copy_records(self, trainer_dir: Path, origins: Mapping[str, bool], parent: Study | None = None) -> None:
        """Take the place of ``begin`` without a node: copy a real trainer's records of the initial model's origins.

        Only the copies are parsed, because that may move a damaged file. A file that can't be copied counts as missing.
        """
        for name in origins:
            self._store.copy_from(trainer_dir, name)
        keeps_cohort = parent is not None and self._study.evaluates_cohort_of(parent)
        self._store.write(self._origins_file, Origins(started_at=0.0, origins=dict(origins), keeps_cohort=keeps_cohort))

    def copy_start(self, trainer_dir: Path, start: str) -> None:
        """Like ``copy_records``, for a ``start_id`` of this study. Does nothing if it has not begun at that trainer."""
        self._store.copy_from(trainer_dir, start)
        if not self._store.has(start):
            return

        self._store.copy_from(trainer_dir, self._origins_file)
        for name in self._origins(started_at=None):
            self._store.copy_from(trainer_dir, name)

    def assign_sides(
        self, task: Task, data: Data, *, may_train: bool, files: FileSnapshot | None = None, by_person: bool = False
    ) -> Task:
        """Return the task with a validation set of which no sample has trained the study's models.

        ``by_person`` if the study's privacy unit is the person.
        Raises DataError if the study's split differs so much from an origin's that too few samples remain.
        """
        sources = (self._study.task.data, data.path, data.held_out)
        self._sources = frozenset(str(source) for source in sources if source)
        own = self._read_own(self._latest_start())
        origins, doubt = self._find_records(self._origins(started_at=None))

        samples = identify_samples(task, data)
        self.total_samples = count_samples(task.training) + len(task.held_out)
        if samples is not None:
            if shortage := self._find_shortage(samples):
                return self._withhold(task, shortage)
            self.differs_from_initial = differs_from(samples, origins)

        if self._study.rounds.uses_unseen_rows:
            reason = doubt or self._find_shard_obstacle(data, origins)
            reason = reason or find_task_obstacle(self._study, task, samples, origins)
            if not reason:
                return self._assign_unseen(task, samples, own, origins, files)
            self.rows = "split"
            self._warn(f"only the validation split is used: {reason}")

        if not may_train:
            task = wrap_datasets(task.with_all_rows_held_out())
            if samples is not None:
                samples = for_validation_only(samples, task)

        if samples is None:
            doubt = self._compare_unidentified(task, own, origins, files) or doubt
        else:
            self._assign_identified(task, samples, own, origins, by_person=by_person)
            doubt = doubt or self._lasting_doubt
            if own is not None and not own.is_complete:
                doubt = doubt or _INCOMPLETE_REASON

        self._announce_doubt(doubt)
        if self.rows:
            self._check_evaluation_size(task)
        elif self.has_begun:
            self._check_size(task)
        return task

    def _adopt(self, comparison: Comparison, sides: Sides) -> None:
        self._obstacle = comparison.obstacle
        if sides.validation.any():
            self._lasting_doubt = comparison.doubt

    def _announce_doubt(self, doubt: str) -> None:
        if doubt:
            self.overlap = "unknown"
            self._warn(f"validation rows may have trained its models: {doubt}")

    def _find_shortage(self, samples: LoadedSamples) -> str:
        """Return what an evaluation's cohort lacks, or "". The model's own cohort needs no minimum for each class."""
        shortage = samples.identity.shortage
        if shortage is None:
            return ""

        stored = self._store.read(self._origins_file, Origins)
        if shortage.lacks_only_class and stored is not None and stored.keeps_cohort:
            return ""
        return shortage.reason

    def _withhold(self, task: Task, shortage: str) -> Task:
        """Return the task without samples. Nothing that other sites learn may tell a few rows from none."""
        nothing = np.zeros(self.total_samples, np.bool_)
        _rearrange_task(task, nothing, nothing)
        task.needs_validation_set = False
        self.rows = "unseen"
        self.lacks_validation = True
        self.has_small_cohort = True
        self._warn(f"no row is evaluated, because {shortage}")
        return task

    def _find_shard_obstacle(self, data: Data, origins: list[Record]) -> str:
        """Return why another site may have trained on this site's shard, or "". Only training records all shards."""
        is_shard = data.shards > 1 and data.source in ("table", "images")
        trained = [record for record in origins if record.training]
        if is_shard and len(trained) < len(self._origins(started_at=None)):
            return _SHARD_REASON
        return ""

    def _assign_unseen(
        self,
        task: Task,
        samples: LoadedSamples | None,
        own: Record | None,
        origins: list[Record],
        files: FileSnapshot | None,
    ) -> Task:
        """Return the task with all unseen samples as its validation set."""
        self.rows = "unseen"
        can_move = can_evaluate_training_set(self._study, task, samples)
        if not can_move:
            task = wrap_datasets(task.with_all_rows_held_out())
            self.total_samples = max(self.total_samples, len(task.held_out))
            if samples is not None:
                samples = for_validation_only(samples, task)

        if samples is None:  # no sample of this site has trained
            self._compare_unidentified(task, own, origins, files)
        else:
            comparison = find_unseen(samples, origins, self._sources)
            unseen = comparison.untrained
            if not can_move:
                unseen = unseen & samples.is_held_out
            nothing = np.zeros_like(unseen)
            sides = Sides(training=nothing, validation=unseen, untrained=unseen, other_split=nothing)
            self._assignment = _Assignment(samples=samples, sides=sides, lost_rows=comparison.lost_rows)
            self._adopt(comparison, sides)
            self._announce_doubt(self._lasting_doubt)

            validation = samples.own(unseen)
            _rearrange_task(task, samples.own(sides.training), validation)
            self._compare(DataRevision.first(samples.values[:0], samples.values[validation]), own)

        self._report_left_out(task, origins)
        self._check_evaluation_size(task)
        return task

    def _report_left_out(self, task: Task, origins: list[Record]) -> None:
        left_out = self.total_samples - len(task.held_out)
        if not left_out or self._obstacle:
            return

        text = f"{left_out} of {self.total_samples} rows are left out: they or their groups may have trained the model"
        trained = max((len(decode_keys(record.training)) for record in origins), default=0)
        has_groups = self._assignment is not None and self._assignment.samples.groups is not None
        if left_out <= trained and len(task.held_out):
            log.info("study %s: %s", self._study.name, text)
        elif has_groups:  # the new rows of a trained person would be left out of any export
            self._warn(text)
        else:
            self._warn(f"{text}. {_UNSEEN_REMEDY}")

    def _check_evaluation_size(self, task: Task) -> None:
        """Let a site with too few rows take part in an evaluation without metrics, so that the others need not wait."""
        task.needs_validation_set = False
        self.lacks_validation = not self._shares_metrics(task)
        if self._obstacle:
            self._warn(f"no row is evaluated, because {self._obstacle}. {_UNSEEN_REMEDY}")
        elif self.lacks_validation:
            hint = self._study.validation_minimum_hint
            self._warn(f"{describe_validation(task)} can be evaluated, too few for this site's metrics{hint}")

    def _shares_metrics(self, task: Task) -> bool:
        privacy = self._study.privacy
        rounds_count = privacy.hides_row_counts and not self._is_private
        return select_shared(task, privacy.validation_minimum, rounds_count=rounds_count).size > 0

    def _compare_unidentified(
        self, task: Task, own: Record | None, origins: list[Record], files: FileSnapshot | None
    ) -> str:
        """Compare the sizes and files of sets without keys. Return why validation samples may have trained, or ""."""
        if own is not None and own.training and own.details:  # an earlier load could read the keys in time
            self.revision = own.details.revision
            return UNIDENTIFIED_REASON

        content = "" if files is None else files.content_digest()
        (key,) = id_keys([content])
        training = np.full(count_samples(task.training), key, np.uint64)
        validation = np.full(len(task.held_out), key, np.uint64)
        self._compare(DataRevision.first(training, validation), own)

        has_changed = self.revision.rows > 0 and not self._is_private
        has_trained_origin = any(record.training or not record.is_complete for record in origins)
        return UNIDENTIFIED_REASON if has_changed or has_trained_origin else ""

    def _assign_identified(
        self, task: Task, samples: LoadedSamples, own: Record | None, origins: list[Record], *, by_person: bool
    ) -> None:
        sides, comparison = decide_sides(samples, own, origins, self._sources)
        if self._is_private:
            sides = decide_private_sides(samples, origins, comparison.untrained, by_person=by_person)
            if samples.own(sides.validation & ~sides.untrained).any():
                self._warn(f"validation rows may have trained its models: {_EDITED_ROWS_REASON}")
        else:
            self._adopt(comparison, sides)
        if own is None and not self._obstacle:
            self._require_compatible_split(samples, sides)

        self._assignment = _Assignment(samples=samples, sides=sides, lost_rows=comparison.lost_rows)
        if not self._obstacle:
            self._report_removed(samples, sides)
        is_due_to_origins = own is None or samples.own(sides.other_split).any()
        if self.removed_samples and is_due_to_origins and not self._is_private:  # a single row can cause it
            self.overlap = "removed"

        training = samples.own(sides.training)
        validation = samples.own(sides.validation)
        _rearrange_task(task, training, validation)
        self._compare(DataRevision.first(samples.values[training], samples.values[validation]), own)

    def _require_compatible_split(self, samples: LoadedSamples, sides: Sides) -> None:
        """Raise DataError if too few validation samples remain because an origin has split the data differently."""
        held_out = int(samples.own(samples.is_held_out).sum())
        removed = int(samples.own(sides.other_split).sum())

        required = 1
        if not self._is_private and held_out >= self._study.privacy.validation_minimum:
            required = self._study.privacy.validation_minimum
        if removed and held_out - removed < required:
            raise DataError(
                f"{removed} of {held_out} validation rows trained the initial model of {self._study.name}, so too few "
                "remain; use the earlier study's split (task.options held_out and split, for images group and copies, "
                "and the dataset's seed in node.toml), or add new rows",
                "trained-rows",
            )

    def _report_removed(self, samples: LoadedSamples, sides: Sides) -> None:
        held_out = samples.own(samples.is_held_out)
        removed = held_out & ~samples.own(sides.validation)
        self.removed_samples = int(removed.sum())

        moved = int(np.sum(removed & samples.own(sides.training)))
        left_out = self.removed_samples - moved
        for count, outcome in ((moved, "only train"), (left_out, "are left out")):
            if count:
                self._warn(f"{count} of {held_out.sum()} validation rows may have trained a model, and {outcome}")

    def _compare(self, loaded: DataRevision, own: Record | None) -> None:
        """Set ``revision`` and ``has_changed``."""
        self.revision = loaded
        if own is None:
            return

        if own.details:
            self.revision = loaded.after(own.details.revision)
            self.has_changed = self.revision is not own.details.revision
        elif own.training and self._assignment is not None:
            self.revision = _after_earlier_release(loaded, self._assignment, own)
            self.has_changed = self.revision.rows > 0

    def _check_size(self, task: Task) -> None:
        """Let a task train although changed data leaves it too few validation samples."""
        task.needs_validation_set = False
        has_lost_samples = self.revision.validation > 0 or self.removed_samples > 0 or not len(task.held_out)
        self.lacks_validation = has_lost_samples and not self._shares_metrics(task)
        if self._obstacle:
            self._warn(f"validation has ended, because {self._obstacle}. {_VALIDATION_REMEDY}")
        elif self.lacks_validation:
            problem = f"{describe_validation(task, 'validation rows')} are left, too few for metrics"
            self._warn(f"{problem}{self._study.validation_minimum_hint}. {_VALIDATION_REMEDY}")

    def describe_rows(self, task: Task) -> list[str]:
        """Return which rows of an assigned task are evaluated with ``rounds.rows``; empty without that key."""
        if not self.rows:
            return []
        return [f"{len(task.held_out)} of {self.total_samples} rows are evaluated", *self.warnings]

    def _warn(self, text: str) -> None:
        self.warnings.append(text)
        log.warning("study %s: %s", self._study.name, text)

    def record(self, order: WorkOrder, *, trains: bool) -> None:
        """Add the task's samples to the study's record. Call this before anything that they train is released."""
        start = start_id(self._study.first_digest, order.started_at)
        if start != self._recorded_start or trains != self._has_recorded_training:
            record = self._read_own(start) or Record(sources=self._sources, is_complete=not order.has_trained)
            self._store.write(start, self._with_current_samples(record, trains=trains))

        self._store.write_round(start, order.round)
        self._recorded_start = start
        self._has_recorded_training = trains
        self.has_changed = False

    def _with_current_samples(self, record: Record, *, trains: bool) -> Record:
        """Return the record with the task's samples added, or marked as incomplete if they train and have no keys."""
        details = replace(record.details or Details(revision=self.revision), revision=self.revision)
        if self._assignment is None:
            return replace(record, is_complete=record.is_complete and not trains, details=details)

        if self._lasting_doubt:
            record = replace(record, is_complete=False)

        samples = self._assignment.samples
        sides = self._assignment.sides
        is_moved = np.where(samples.is_held_out, sides.training, sides.validation)
        if self.revision.rows or np.any(is_moved):
            details = replace(details, follows_change=True)
        if not trains and not record.training:
            return replace(record, details=details)

        validation = samples.contents[np.flatnonzero(samples.own(sides.validation))]
        record = extend_record(
            record,
            details,
            samples,
            training=sides.training,
            untrained=sides.untrained,
            lost_rows=self._assignment.lost_rows,
            has_new_ids=self._obstacle == REAPPEARED,
        )
        return replace(record, sources=record.sources | self._sources, validation=encode_keys(validation))

    def find_trained(
        self,
        started_at: float,
        table: Path,
        samples: LoadedSamples,
        *,
        origins: Mapping[str, bool] | None = None,
        is_personalized: bool = False,
    ) -> Comparison:
        """Compare the samples of a prediction with those that trained the study's models.

        ``origins`` is what the node knows of this start of the study and its origins; None if the node does not say.
        """
        try:
            records, doubt = self._find_records(self._origins_of_models(started_at, origins or {}))
            if is_personalized:
                records = self._with_local_record(records, started_at)
        except StateError as error:  # prediction needs no access to the trainer's directory
            may_have_trained = not origins or any(origins.values())
            records = []
            doubt = str(error) if may_have_trained else ""

        comparison = find_unseen(samples, records, frozenset([str(table.absolute())]))
        return dataclasses.replace(comparison, doubt=doubt or comparison.doubt)

    def _with_local_record(self, records: list[Record], started_at: float) -> list[Record]:
        """Put the local model's record first, unless the study has trained on further rows since.

        Only earlier releases wrote one, when they trained a finished study's local model on a new export.
        """
        local = self._store.read_record(local_record_name(start_id(self._study.first_digest, started_at)))
        if local is None or (records and len(local.training) <= len(records[0].training)):
            return records
        return [local, *records]

    def _origins_of_models(self, started_at: float, known: Mapping[str, bool]) -> Mapping[str, bool]:
        """Return the origins of the study's own models: this start of the study, and its initial model's origins."""
        if known and UNKNOWN_ORIGIN not in known:
            return known

        # The stored origins outlast a deleted study.
        own_start = start_id(self._study.first_digest, started_at)
        may_have_trained = known.get(own_start, not self._study.is_evaluation_only)
        return {own_start: may_have_trained} | self._origins(started_at)

    def _origins(self, started_at: float | None) -> dict[str, bool]:
        """Return the initial model's ``WorkOrder.origins`` in one start of the study; for None, in the latest start."""
        if self._starts_untrained:
            return {}

        stored = self._store.read(self._origins_file, Origins)
        if stored is None:
            return _unknown_origins()
        if started_at is not None and started_at != stored.started_at:
            return _unknown_origins()
        return stored.origins

    def _latest_start(self) -> str:
        """Return the ``start_id`` that ``begin`` has stored; "" if there is none."""
        stored = self._store.read(self._origins_file, Origins)
        return "" if stored is None else start_id(self._study.first_digest, stored.started_at)

    def _read_own(self, start: str) -> Record | None:
        """Return the record of a start of this study, or None if it has none. A damaged record is replaced."""
        if not self._store.has(start):
            return None

        record = self._store.read_record(start)
        if record is None:
            record = _LOST_RECORD
            self._store.write(start, record)
        return record

    def _find_records(self, origins: Mapping[str, bool]) -> tuple[list[Record], str]:
        """Return these studies' records in their order, and why they may be incomplete; "" if they are complete."""
        records = {}
        for name in origins:
            if record := self._store.read_record(name):
                records[name] = record

        needed = {name for name, has_trained in origins.items() if has_trained}
        lacking = needed - records.keys()
        if UNKNOWN_ORIGIN in lacking:
            doubt = "the model descends from a foreign file, or from a deleted or older study"
        elif lacking or not all(record.is_complete for record in records.values()):
            doubt = _INCOMPLETE_REASON
        else:
            doubt = ""
        return list(records.values()), doubt


def _unknown_origins() -> dict[str, bool]:
    """Return the origins to assume if none are known: an unknown study, in which this site may have trained."""
    return {UNKNOWN_ORIGIN: True}


def _rearrange_task(task: Task, trains: Mask, validates: Mask) -> None:
    """Replace a task's two sets. The masks end with the samples of its validation set."""
    training = task.training
    held_out = task.held_out
    boundary = len(validates) - len(held_out)

    kept = np.flatnonzero(validates[boundary:])
    task.held_out = rearrange(held_out, kept, other=training, taken=np.flatnonzero(validates[:boundary]))
    if boundary:  # otherwise the site only validates
        kept = np.flatnonzero(trains[:boundary])
        task.training = rearrange(training, kept, other=held_out, taken=np.flatnonzero(trains[boundary:]))


def _after_earlier_release(loaded: DataRevision, assignment: _Assignment, record: Record) -> DataRevision:
    """Return the revision of loaded samples after a record of release 0.4, which has only their content keys."""
    samples = assignment.samples
    training = samples.contents[assignment.sides.training]
    validation = samples.contents[np.flatnonzero(samples.own(assignment.sides.validation))]

    recorded = DataRevision.first(decode_keys(record.training), decode_keys(record.validation))
    revision = DataRevision.first(training, validation).after(recorded)
    return replace(revision, training_keys=loaded.training_keys, validation_keys=loaded.validation_keys)
