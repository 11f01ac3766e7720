"""The part of ``p2pfl-node study show`` that compares a study with this site's data, code and packages."""
# ruff: noqa: PLC0415 - the trainer's modules import NumPy and PyTorch (slow)

from typing import Any, ClassVar

from msgspec import Struct

from appliance.common.errors import OperatorError
from appliance.config.config import Config
from appliance.consent.privacy_limit import find_budget
from appliance.jobs.job import Caller, Job
from appliance.jobs.site_python import study_python
from appliance.protocol.bundle import Bundle
from appliance.protocol.settings import Data
from appliance.protocol.study import Study
from appliance.site.work_orders import is_charged_to_ledger
from appliance.tables.read_mode import read_mode
from appliance.tables.report_lines import WarningLine
from appliance.task_types.registry import task_type
from appliance.trainer.loading.import_errors import describe_import_error
from appliance.trainer.loading.task_code import find_mismatches
from appliance.trainer.programs.environment import find_task_dataset
from appliance.trainer.programs.links import find_missing_targets


class Readiness(Struct, frozen=True):
    """How this site's columns match a study's, and which of its requirements the site does not meet."""

    columns: list[str] = []
    mismatches: list[str] = []
    missing_packages: list[str] = []
    doubtful_packages: list[str] = []
    """Missing packages that only files import which the study may never run."""
    data_problems: list[str] = []
    budget_shortage: str = ""


class ReviewJob(Job[Readiness], frozen=True):
    result_type: ClassVar[Any] = Readiness

    config: Config
    study: Study
    bundle: Bundle | None
    checks_only_budget: bool = False

    @property
    def code(self) -> None:
        return None  # the study's code is only hashed and parsed

    @property
    def needs_site_python(self) -> bool:
        return not self.study.task.is_built_in

    @property
    def dataset(self) -> Data | None:
        if self.checks_only_budget:
            return None
        return find_task_dataset(self.study, self.config.data)

    def run(self, _: Caller) -> Readiness:
        budget_shortage = self._find_budget_shortage()
        if self.checks_only_budget:
            return Readiness(budget_shortage=budget_shortage)

        columns = self._report_columns()
        data_problems = self._find_data_problems()
        mismatches = [line.mismatch for line in columns if isinstance(line, WarningLine) and line.mismatch]
        if any(text not in data_problems for text in mismatches):
            data_problems.append("usable values in a column; see the warnings under columns")
        data_problems += self._find_missing_targets()
        missing_packages, doubtful_packages = self._find_missing_packages()

        return Readiness(
            columns=[line for line in columns if line not in data_problems],
            data_problems=data_problems,
            mismatches=find_mismatches(self.study.task, self.config.studies.code),
            missing_packages=missing_packages,
            doubtful_packages=doubtful_packages,
            budget_shortage=budget_shortage,
        )

    def _find_budget_shortage(self) -> str:
        if not is_charged_to_ledger(self.study) or find_budget(self.study.task.data, self.config.data) is None:
            return ""

        try:
            from appliance.readiness.remaining_budget import find_budget_shortage

            return find_budget_shortage(self.study, self.config)
        except ImportError as error:
            return f"the remaining privacy budget is unknown: {describe_import_error(error)}"

    def _report_columns(self) -> list[str]:
        task = self.study.task
        if task_type(task).source != "table":
            return []

        try:
            from appliance.trainer.tabular.schema_check import match_report
        except ModuleNotFoundError:  # no trainer is installed
            return []

        return match_report(task, self.config.data.get(task.data), read_mode(self.study, strict=True))

    def _find_data_problems(self) -> list[str]:
        """Return the error with which the trainer would reject this site's table, or else its cohort's warnings."""
        data = self.config.data.get(self.study.task.data)
        if data is None or task_type(self.study.task).source != "table":
            return []

        try:
            return self._read_table(data)
        except OperatorError as error:
            return [str(error)]
        except ImportError as error:
            return [f"unknown: {describe_import_error(error)}"]

    def _find_missing_targets(self) -> list[str]:
        data = self.config.data.get(self.study.task.data)
        if data is None or not self.study.task.code_digest:
            return []
        return find_missing_targets(data.links or {})

    def _read_table(self, data: Data) -> list[str]:
        task = self.study.task
        if task_type(task).declares_totals:
            from appliance.analysis.statistics import columns, option_parsing
            from appliance.trainer.process.analysis_loader import load_rows

            rows = load_rows(task, data)
            columns.read_columns(rows, option_parsing.parse_options(task.options))
            return [str(text) for text in rows.cohort_warnings]

        from appliance.tables.column_mapping import ColumnMapping
        from appliance.task_types.tabular_options import parse_options
        from appliance.trainer.tabular.dataset import read_dataset

        if data.path is None:
            raise OperatorError(f"a table: [data.{task.data}] in node.toml has no path")
        for path in filter(None, (data.path, data.held_out)):
            read_dataset(path, parse_options(task.options), ColumnMapping(data), read_mode(self.study, strict=True))
        return []

    def _find_missing_packages(self) -> tuple[list[str], list[str]]:
        if self.bundle is None:
            return [], []
        from appliance.trainer.programs.missing_packages import find_missing_packages

        python = study_python(self.config, self.study)
        data = self.config.data.get(self.study.task.data)
        missing = find_missing_packages(python, self.study.task, self.bundle, data)
        return list(missing.errors), list(missing.warnings)
