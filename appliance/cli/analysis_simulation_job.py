"""The part of ``p2pfl-node simulate`` that runs an analysis."""

from pathlib import Path
from typing import Any, ClassVar

from msgspec import Struct

from appliance.analysis.run import run_locally
from appliance.analysis.statistics.subgroups import SITE_NAME_BYTES
from appliance.cli.jobs.job import Caller, Code, Inputs, Job
from appliance.cli.shared.task_errors import task_errors
from appliance.protocol.bundle import Bundle
from appliance.protocol.settings import Data
from appliance.protocol.study import Study
from appliance.trainer.bundle_folder import code_folder
from appliance.trainer.process.analysis_loader import load_analysis, load_rows


class AnalysisOutcome(Struct, frozen=True):
    """``tables`` is the result as a cluster would commit it."""

    tables: bytes
    sums: int
    error: str
    warnings: list[str]


class AnalysisSimulationJob(Job[AnalysisOutcome], frozen=True):
    """``tables`` has each site's table by its name, or one table to divide into ``shards``."""

    result_type: ClassVar[Any] = AnalysisOutcome

    study: Study
    bundle: Bundle | None
    code_dir: Path | None
    tables: dict[str, Data]
    shards: int

    @property
    def code(self) -> Code | None:
        return Code.of_study(self.study, self.bundle)

    @property
    def activity(self) -> str:
        return "running the analysis"

    @property
    def inputs(self) -> Inputs:
        of_task = Inputs.of_task(self.study.task, self.code_dir)
        of_data = Inputs.of_data(self.tables.values())
        return Inputs(paths=(*of_task.paths, *of_data.paths), code_dir=of_task.code_dir)

    @property
    def site_names(self) -> list[str]:
        if len(self.tables) > 1:
            return list(self.tables)
        return [f"site{number}" for number in range(self.shards)]

    def run(self, _: Caller) -> AnalysisOutcome:
        task = self.study.task
        with (
            code_folder(self.bundle, task, self.code_dir) as code,
            task_errors(f"the analysis {task.name} fails", code),
        ):
            analysis = load_analysis(task, code)
            tables = {name: load_rows(task, data) for name, data in self.tables.items()}
            sites = tables
            if len(tables) == 1:
                (whole,) = tables.values()
                sites = dict(zip(self.site_names, whole.split(self.shards), strict=True))
            for name, rows in sites.items():
                rows.site = name.encode()[-SITE_NAME_BYTES:].decode(errors="ignore")  # it may be a long path
            transcript, error = run_locally(analysis, task.options, sites)

        warnings = [f"{name}: {text}" for name, rows in tables.items() for text in rows.warnings]
        warnings += [f"{name}: {text}" for name, rows in sites.items() for text in rows.findings]
        return AnalysisOutcome(
            tables=transcript.result or b"{}", sums=len(transcript.sums), error=error, warnings=warnings
        )
