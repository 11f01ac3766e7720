"""The part of ``p2pfl-node study show`` that compares a study with this site's data, code and packages."""
# ruff: noqa: PLC0415 - the trainer's modules import NumPy and PyTorch (slow)

from typing import Any, ClassVar

from msgspec import Struct

from appliance.cli.jobs.job import Caller, Job
from appliance.config.config import Config
from appliance.config.task_types.registry import task_type
from appliance.protocol.bundle import Bundle
from appliance.protocol.study import Study
from appliance.tables.read_mode import read_mode
from appliance.trainer.loading.task_code import find_mismatches


class Readiness(Struct, frozen=True):
    """How this site's columns match a study's, and which of its requirements the site does not meet."""

    columns: list[str] = []
    mismatches: list[str] = []
    missing_packages: list[str] = []


class ReviewJob(Job[Readiness], frozen=True):
    result_type: ClassVar[Any] = Readiness

    config: Config
    study: Study
    bundle: Bundle | None

    @property
    def code(self) -> None:
        return None  # the study's code is only hashed and parsed

    @property
    def needs_site_python(self) -> bool:
        return not self.study.task.is_built_in

    def run(self, _: Caller) -> Readiness:
        return Readiness(
            columns=self._report_columns(),
            mismatches=find_mismatches(self.study.task, self.config.studies.code),
            missing_packages=self._find_missing_packages(),
        )

    def _report_columns(self) -> list[str]:
        task = self.study.task
        if task_type(task).source != "table":
            return []

        try:
            from appliance.trainer.tabular.schema_check import match_report
        except ModuleNotFoundError:  # no trainer is installed
            return []

        return match_report(task, self.config.data.get(task.data), read_mode(self.study, strict=True))

    def _find_missing_packages(self) -> list[str]:
        if self.bundle is None:
            return []
        from appliance.trainer.programs.program import find_missing_packages

        python = ""
        if task_type(self.study.task).runs_program and self.config.trainer.python:
            python = str(self.config.trainer.python)
        missing = find_missing_packages(python, self.study.task, self.bundle)
        return [*missing.errors, *missing.warnings]
