"""The part of ``p2pfl-node check`` that reads the site's data. It runs in the trainer's Python.

That may be a site's own Python (``P2PFL_PYTHON``), so this module imports only the libraries that the trainer needs.
"""

import tempfile
import textwrap
from pathlib import Path
from typing import Any, ClassVar

from msgspec.structs import replace

from appliance.aggregation.column_counts import empty_column_report
from appliance.common.errors import OperatorError, StateError
from appliance.common.wrapping import format_warning
from appliance.config.config import Config
from appliance.federation.secagg.encoding import estimate_histogram_bytes, incompressible_bytes
from appliance.jobs.job import Caller, Code, Inputs, Job
from appliance.jobs.row_counts import no_metrics_warning, noisy_metrics_warning, rounding_report
from appliance.jobs.trainer_directory import trainer_dir
from appliance.local.simulation.site import SiteSetup, create_initial_model
from appliance.protocol.bundle import Bundle
from appliance.protocol.settings import Data
from appliance.protocol.study import Study
from appliance.readiness.environment import report_environment
from appliance.readiness.participation import budget_warning, find_exclusion
from appliance.readiness.report import DryRun, report_rows
from appliance.readiness.run_warnings import describe_removed
from appliance.study_setup.base_model import BaseModel, Producer
from appliance.tables.report_lines import WarningLine
from appliance.task_types.registry import task_type
from appliance.trainer.loading.bundle_folder import code_folder
from appliance.trainer.loading.task_code import CodeMismatchError
from appliance.trainer.loading.task_errors import task_errors
from appliance.trainer.programs.environment import find_task_dataset, task_environment


class DryRunJob(Job[DryRun], frozen=True):
    """Tries a study on this site's data, without leaving files behind.

    Attributes:
        repin_hint: the remedy if the code differs from the code that the study pins.
        files_dir: the directory with a bundle's pinned files, if the site has no ``studies.code``.
    """

    result_type: ClassVar[Any] = DryRun

    config: Config
    study: Study
    bundle: Bundle | None = None
    base: BaseModel | None = None
    repin_hint: str = ""
    files_dir: Path | None = None

    @property
    def inputs(self) -> Inputs:
        return Inputs.of_task(self.study.task, self.files_dir)

    @property
    def code(self) -> Code | None:
        return Code.of_study(self.study, self.bundle)

    @property
    def needs_site_python(self) -> bool:
        # For a script or an app, the job needs the node's libraries, and starts only the program in the site's Python.
        return not task_type(self.study.task).runs_program

    @property
    def dataset(self) -> Data | None:
        return find_task_dataset(self.study, self.config.data)

    @property
    def activity(self) -> str:
        if not self.study.kind.has_model:
            return "loading the data, and running the analysis"
        if task_type(self.study.task).runs_program:
            return "loading the data, and training for one round"
        return "loading the data, and training on one batch"

    def run(self, _: Caller) -> DryRun:
        config = self.config
        if self.files_dir is not None:
            config = replace(config, studies=replace(config.studies, code=self.files_dir))

        result = self._run(config)
        lines = report_environment(config, self.study)
        return replace(result, report="\n".join([*lines, result.report]))

    def _run(self, config: Config) -> DryRun:
        if self.bundle is not None and task_type(self.study.task).runs_program:
            from appliance.readiness.program import dry_run_program  # noqa: PLC0415 - only programs need a site API

            return dry_run_program(config, self.study, self.bundle, self.base)

        try:
            with task_environment(self.study, config.data):
                return self._run_task(config)
        except CodeMismatchError as error:
            if not self.repin_hint:
                raise
            raise OperatorError(f"{error}; {self.repin_hint}") from None

    def _run_task(self, config: Config) -> DryRun:
        with code_folder(self.bundle, self.study.task, config.studies.code) as folder:
            studies = replace(config.studies, code=folder)
            config = replace(config, studies=studies)
            if self.study.kind.has_model:
                producer = None if self.base is None else self.base.producer
                return dry_run_training(config, self.study, self.base, producer, trainer_dir(config))
            return _run_analysis(config, self.study)


def _run_analysis(config: Config, study: Study) -> DryRun:
    from appliance.readiness.analysis import dry_run_analysis  # noqa: PLC0415 - only analyses need it

    rows = []
    for heading, lines in dry_run_analysis(config, study).items():
        rows += report_rows(heading, lines)
    return DryRun(report="\n".join(rows))


def dry_run_training(
    config: Config, study: Study, base: BaseModel | None, producer: Producer | None, state: Path
) -> DryRun:
    """Try a training or an evaluation. ``state`` is the trainer's directory, which is only read."""
    from appliance.local.simulation.task_site import TaskSite  # noqa: PLC0415 - imports PyTorch (slow)
    from appliance.trainer.evaluation.evaluator import MIN_VALIDATION_SAMPLES  # noqa: PLC0415 - imports PyTorch (slow)
    from appliance.trainer.privacy.ledger import copy_ledgers  # noqa: PLC0415 - imports NumPy (slow)

    code_dir = config.studies.code
    setup = SiteSetup(
        name=config.node,
        datasets=config.data,
        machine=config.trainer,
        code_dir=code_dir,
        trainer_dir=state,
    )

    with (
        tempfile.TemporaryDirectory(prefix="p2pfl-node.check.") as cache,
        task_errors(f"the task {study.task.name} fails with this site's data", code_dir),
    ):
        try:
            if study.privacy.epsilon is not None:
                copy_ledgers(state / "privacy", Path(cache, "privacy"))
            site = TaskSite(study, setup, Path(cache), producer)
            metadata, model = create_initial_model(site, study, base)
            if base is None and study.initial is not None:  # a new model stands in for a trained one
                metadata = replace(metadata, columns=0)

            trainer = site.trainer
            report = trainer.dry_run(model)
            if trainer.account is not None and metadata.columns:
                empty = empty_column_report(study, metadata.columns, has_counts=metadata.has_column_counts is True)
                trainer.column_report(empty)  # it spends privacy budget before the first training round

            lines = [report]
            if task_type(study.task).has_feature_columns:
                lines += report_rows("columns", trainer.task.notes)
            training_rows = len(trainer.task.training)
            validation_rows = len(trainer.task.held_out)
            lines += report_rows("rounding", rounding_report(study.privacy, training_rows, validation_rows))
            if trainer.account is None:
                lines.append(no_metrics_warning(study.privacy, validation_rows, MIN_VALIDATION_SAMPLES))
            else:
                lines.append(noisy_metrics_warning(study, validation_rows))
            if site.history.rows:
                descriptions = site.history.describe_rows(trainer.task)
                lines += report_rows("evaluation", [line for text in descriptions for line in textwrap.wrap(text, 66)])
            elif site.history.removed_samples:
                lines += report_rows("initial", [describe_removed(site.history.removed_samples)])
            exceeded_budget = budget_warning(study, config.node, trainer.account)
            if exceeded_budget:
                lines.append(format_warning(exceeded_budget))

            mismatches = [note for note in trainer.task.notes if isinstance(note, WarningLine) and note.mismatch]
            return DryRun(
                report="\n".join(line for line in lines if line),
                model=metadata,
                exact_bytes=incompressible_bytes(model),
                histogram_bytes=estimate_histogram_bytes(study, model),
                exclusion=find_exclusion(study, config.node, trainer.samples, trainer.account),
                budget_warning=exceeded_budget,
                column_warnings=[note.mismatch for note in mismatches],
                problem=next((note.problem for note in mismatches if note.problem), None),
            )
        except StateError as error:  # the operator must find the ledger, not its copy
            original_error = error.with_original_paths(f"{state}/privacy", f"{cache}/privacy")
            raise OperatorError(str(original_error)) from None
