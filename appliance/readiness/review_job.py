"""The part of ``p2pfl-node study show`` that compares a study with this site's data, code and packages."""
# ruff: noqa: PLC0415 - the trainer's modules import NumPy and PyTorch (slow)

import logging
from typing import TYPE_CHECKING, Any, ClassVar

from msgspec import Struct

from appliance.config.config import Config
from appliance.consent.privacy_limit import find_budget, find_budget_conflict
from appliance.protocol.bundle import Bundle
from appliance.protocol.settings import Data
from appliance.protocol.study import Study
from appliance.readiness.report import DryRun
from appliance.readiness.request import Depth, ReadinessRequest, StudyStart
from appliance.site.work_orders import is_charged_to_ledger
from appliance.study_setup.prepared_environment import find_environment
from appliance.system.log_levels import errors_only
from appliance.tables.read_mode import read_mode
from appliance.tables.report_lines import WarningLine
from appliance.tables.table_usage import TableUsage
from appliance.task_types.registry import task_type
from appliance.trainer.loading.import_errors import describe_import_error
from appliance.trainer.programs.environment import find_task_dataset
from appliance.trainer_jobs.job import Caller, Job
from appliance.trainer_jobs.site_python import default_python
from appliance.trainer_jobs.trainer_directory import trainer_dir

if TYPE_CHECKING:
    from appliance.readiness.assessment import Assessment


class Readiness(Struct, frozen=True):
    """How this site's columns match a study's, and which of its requirements the site does not meet."""

    columns: list[str] = []
    problems: list[str] = []
    doubts: list[str] = []
    """What the review could not find out."""
    doubtful_packages: list[str] = []
    """See ``Assessment``."""
    other_versions: list[str] = []
    """See ``Assessment``."""
    budget_shortage: str = ""
    """Why what is left of the privacy budget does not cover the study. It is irrelevant once that has finished."""
    repeated_persons: str = ""
    """See ``DryRun``."""
    usage: list[TableUsage] = []
    has_column_warnings: bool = False
    earlier_sums: list[str] = []
    """If the study's script sums the dataset: the studies that have summed another state of it."""


class ReviewJob(Job[Readiness], frozen=True):
    result_type: ClassVar[Any] = Readiness

    config: Config
    study: Study
    bundle: Bundle | None
    start: StudyStart = StudyStart()
    checks_only_budget: bool = False

    @property
    def activity(self) -> str:
        return "checking this site's data"

    @property
    def code(self) -> None:
        return None  # the study's code is only hashed and parsed

    @property
    def needs_site_python(self) -> bool:
        return True

    @property
    def dataset(self) -> Data | None:
        if self.checks_only_budget:
            return None
        return find_task_dataset(self.study, self.config.data)

    def run(self, _: Caller) -> Readiness:
        budget_shortage = self._find_budget_shortage()
        if self.checks_only_budget:
            return Readiness(budget_shortage=budget_shortage)

        assessment = self._assess()
        has_conflict = bool(find_budget_conflict(self.study, self.config.data))
        problems = []
        for error, kind in assessment.obstacles:
            if kind == "privacy-budget" and not has_conflict:
                budget_shortage = str(error)
            else:
                problems.append(str(error))

        run = assessment.run or DryRun()
        problems += run.column_warnings

        columns, usage = self._report_columns()
        mismatches = [line.mismatch for line in columns if isinstance(line, WarningLine) and line.mismatch]
        if any(text not in problems for text in mismatches):
            problems.append("usable values in a column; see the warnings under columns")
        return Readiness(
            columns=[line for line in columns if line not in problems],
            problems=problems,
            doubts=[run.doubt] if run.doubt else [],
            doubtful_packages=assessment.doubtful_packages,
            other_versions=assessment.other_versions,
            budget_shortage=budget_shortage or run.budget_warning,
            repeated_persons=run.repeated_persons,
            usage=usage,
            has_column_warnings=any(isinstance(line, WarningLine) for line in columns),
            earlier_sums=self._find_earlier_sums(),
        )

    def _find_earlier_sums(self) -> list[str]:
        from appliance.trainer.programs.summed_data import SummedData

        data = self.config.data.get(self.study.task.data)
        if not self.study.task.sums or data is None:
            return []
        return SummedData(trainer_dir(self.config), self.study, data).find_earlier()

    def _assess(self) -> "Assessment":
        from appliance.readiness.assessment import Assessment, assess_readiness

        config = self.config
        environment = find_environment(config, self.study.task, default_python(config))
        request = ReadinessRequest(
            study=self.study,
            bundle=self.bundle,
            config=config,
            trainer_dir=trainer_dir(config),
            start=self.start,
            libraries="" if environment is None else str(environment.libraries),
        )
        depth = Depth.TABLE if self.study.includes(config.node) else Depth.SETTINGS
        try:
            with errors_only(logging.getLogger("appliance")):
                return assess_readiness(request, depth)
        except ImportError as error:
            return Assessment([], run=DryRun(doubt=describe_import_error(error)))

    def _find_budget_shortage(self) -> str:
        if not is_charged_to_ledger(self.study) or find_budget(self.study.task.data, self.config.data) is None:
            return ""

        try:
            from appliance.readiness.remaining_budget import find_budget_shortage

            return find_budget_shortage(self.study, self.config)
        except ImportError as error:
            return f"the remaining privacy budget is unknown: {describe_import_error(error)}"

    def _report_columns(self) -> tuple[list[str], list[TableUsage]]:
        task = self.study.task
        if task_type(task).source != "table":
            return [], []

        try:
            from appliance.trainer.tabular.schema_check import match_report
        except ModuleNotFoundError:  # no trainer is installed
            return [], []

        report = match_report(task, self.config.data.get(task.data), read_mode(self.study, strict=True))
        return report.lines, list(report.usage)
