"""The data that a training session has loaded: its guards against changes, and its report for the node."""

import contextlib
import functools
from pathlib import Path

from msgspec.structs import replace

from appliance.aggregation.column_statistics import column_count
from appliance.protocol.data_reports import DataReport, DataState
from appliance.protocol.study import Study
from appliance.task_types.registry import task_type
from appliance.trainer.evaluation.sample_history import SampleHistory
from appliance.trainer.evaluation.sample_identity import SampleIdentity
from appliance.trainer.loading.workspace import cache_path
from appliance.trainer.process.dataset_record import count_revisions
from appliance.trainer.process.dataset_watch import DatasetWatch
from appliance.trainer.process.sent_results import SentResults
from appliance.trainer.process.task_files import TaskFiles
from appliance.trainer.programs.package_versions import versions_here, versions_to_report
from appliance.trainer.trainer import Trainer


class LoadedData:
    """The data of a trainer that ``create_trainer`` has made with this history and this watch."""

    def __init__(
        self, trainer_dir: Path, study: Study, trainer: Trainer, history: SampleHistory, watch: DatasetWatch
    ) -> None:
        self._directory = trainer_dir
        self._study = study
        self._name = study.task.data
        self._trainer = trainer
        self._history = history
        self._watch = watch

        self._task_files: TaskFiles | None = None
        if not study.task.is_built_in and task_type(study.task).source != "images":
            self._task_files = TaskFiles(watch, cache=cache_path(trainer_dir, study))

        rows = history.revision.rows_digest
        self.sent_results = SentResults(trainer_dir, study, rows)

    def reading(self) -> contextlib.AbstractContextManager[None]:
        """Return the context for a work order. It discards the result if files changed that the task reads lazily."""
        if self._trainer.reads_lazily:
            return self._watch.reading(allows_new_files=True)
        return contextlib.nullcontext()

    def read_state(self) -> DataState:
        return self._loaded_report.state

    @property
    def report(self) -> DataReport:
        """The state of the data. Raises StateError."""
        history = self._history
        warnings = []
        if history.revision.rows or history.rows or history.lacks_validation or history.differs_from_initial:
            warnings += [f"At this site, {text}." for text in history.warnings]
        if self._task_files is not None:
            warnings += self._task_files.check()

        persons = self._trainer.evaluation.persons
        return persons.add_to(replace(self._loaded_report, warnings=warnings))

    @functools.cached_property
    def _loaded_report(self) -> DataReport:
        trainer = self._trainer
        revision = self._history.revision

        dataset_revision = 0
        statistics = b""
        if not trainer.has_privacy_budget:
            data = self._watch.datasets[self._name]
            dataset_revision = count_revisions(self._directory, self._name, data, self._watch.snapshot)
            if revision.rows and column_count(trainer.layout):
                statistics = trainer.column_sums().encode()

        total_rows = 0
        if self._study.shares_total_rows and not self._history.lacks_validation:
            total_rows = self._history.total_samples

        identity = getattr(trainer.task, "identity", None)
        state = DataState(
            revision=dataset_revision,
            changes=revision.rows,
            validation_changes=revision.validation,
            lacks_validation=self._history.lacks_validation,
            uses_fallback=isinstance(identity, SampleIdentity) and identity.uses_fallback,
            rows=self._history.rows,
            total_rows=total_rows,
            differs_from_initial=self._history.differs_from_initial,
            packages=versions_to_report(self._study.task, versions_here(self._study.task)),
            privacy_unit="row" if trainer.account is None else trainer.account.plan.unit,
        )
        return DataReport(
            state=state,
            added=revision.added,
            removed=revision.removed,
            statistics=statistics,
            value_counts=trainer.value_counts(),
        )
