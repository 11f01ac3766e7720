"""The part of ``p2pfl-node check`` that reads the site's data. It runs in the trainer's Python.

That may be a site's own (``P2PFL_PYTHON``), so this module imports only the libraries that the trainer needs.
"""

import tempfile
from pathlib import Path
from typing import Any, ClassVar

from msgspec.structs import replace

from appliance.aggregation.column_statistics import columns_to_report
from appliance.cli.check.report import DryRun, report_rows
from appliance.cli.jobs.job import Caller, Code, Job
from appliance.cli.jobs.site_python import trainer_python
from appliance.cli.shared.model_options import trainer_dir
from appliance.cli.shared.row_counts import no_metrics_warning, rounding_report
from appliance.cli.shared.task_errors import task_errors
from appliance.common.errors import OperatorError, StateError
from appliance.common.ids import compute_digest
from appliance.config.config import Config
from appliance.federation.secagg.encoding import incompressible_bytes
from appliance.protocol.bundle import Bundle
from appliance.protocol.study import InitialModel, Study
from appliance.trainer.bundle_folder import code_folder
from appliance.trainer.task_code import CodeMismatchError


class DryRunJob(Job[DryRun], frozen=True):
    """Tries a study on this site's data, without leaving files behind.

    Attributes:
        repin_hint: the remedy if the code is not the one that the study pins.
    """

    result_type: ClassVar[Any] = DryRun

    config: Config
    study: Study
    bundle: Bundle | None = None
    initial: bytes | None = None
    repin_hint: str = ""

    @property
    def code(self) -> Code | None:
        return Code.of_study(self.study, self.bundle)

    @property
    def needs_site_python(self) -> bool:
        return not self.study.task.is_script  # a program is started in it, by a process with the node's libraries

    @property
    def activity(self) -> str:
        if not self.study.kind.has_model:
            return "loading the data, and running the analysis"
        return f"loading the data, and training {'for one round' if self.study.task.is_script else 'on one batch'}"

    def run(self, _: Caller) -> DryRun:
        if self.bundle is not None and self.study.task.is_script:
            from appliance.cli.check.program import dry_run_program  # noqa: PLC0415 - only programs need a site API

            return dry_run_program(self.config, self.study, self.bundle, self.initial)

        try:
            result = self._run_task()
        except CodeMismatchError as error:
            if not self.repin_hint:
                raise
            raise OperatorError(f"{error}; {self.repin_hint}") from None

        if python := trainer_python(self.config):
            return replace(result, report="\n".join([*report_rows("python", [python]), result.report]))
        return result

    def _run_task(self) -> DryRun:
        with code_folder(self.bundle, self.study.task, self.config.studies.code) as folder:
            config = replace(self.config, studies=replace(self.config.studies, code=folder))
            if self.study.kind.has_model:
                return _run_training(config, self.study, self.initial)
            return _run_analysis(config, self.study)


def _run_analysis(config: Config, study: Study) -> DryRun:
    from appliance.cli.check.analysis import dry_run_analysis  # noqa: PLC0415 - only analyses need it

    report = dry_run_analysis(config, study)
    return DryRun("\n".join(row for heading, lines in report.items() for row in report_rows(heading, lines)))


def _run_training(config: Config, study: Study, initial: bytes | None) -> DryRun:
    from appliance.trainer.evaluation import MIN_VALIDATION_SAMPLES  # noqa: PLC0415 - imports PyTorch (slow)
    from appliance.trainer.privacy.ledger import copy_ledgers  # noqa: PLC0415 - imports NumPy (slow)
    from appliance.trainer.process.study_session import create_trainer  # noqa: PLC0415 - imports PyTorch (slow)

    code_dir = config.studies.code
    with (
        tempfile.TemporaryDirectory(prefix="p2pfl-node.check.") as cache,
        task_errors(f"the task {study.task.name} fails with this site's data", code_dir),
    ):
        try:
            if study.privacy.epsilon is not None:
                copy_ledgers(trainer_dir(config) / "privacy", Path(cache, "privacy"))
            trainer = create_trainer(
                study, config.data, config.trainer, Path(cache), code_dir, node=config.node, strict=True
            )
            model = trainer.initial_model(initial)
            is_known = initial is not None or study.initial is None  # otherwise a new model stands in for it
            sizes = trainer.classes, columns_to_report(model) if is_known else 0, len(model)
            metadata = InitialModel(compute_digest(model), "", *sizes, trainer.metrics, trainer.is_multi_label)
            report = trainer.dry_run(model)
            columns = trainer.task.notes if study.task.name == "tabular" else ()
            training, validation = len(trainer.task.training), len(trainer.task.held_out)
            rounding = rounding_report(study.privacy, training, validation)
            warning = no_metrics_warning(study.privacy, validation, MIN_VALIDATION_SAMPLES)
            lines = [report, *report_rows("columns", columns), *report_rows("rounding", rounding), warning]
            return DryRun("\n".join(filter(None, lines)), metadata, incompressible_bytes(model))
        except StateError as error:  # the operator must find the ledger, not its copy
            raise OperatorError(str(error.for_original(f"{trainer_dir(config)}/privacy", f"{cache}/privacy"))) from None
