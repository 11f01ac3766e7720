"""The part of ``p2pfl-node simulate`` that runs an analysis."""

from pathlib import Path
from typing import Any, ClassVar

from msgspec import Struct
from msgspec.structs import replace

from appliance.analysis.run import run_locally
from appliance.analysis.statistics.subgroups import SITE_NAME_BYTES
from appliance.protocol.bundle import Bundle
from appliance.protocol.settings import Data
from appliance.protocol.study import Study
from appliance.simulation.jobs.sites import SimulatedSites
from appliance.simulation.site import naming_site
from appliance.simulation.site_code import verify_site_code
from appliance.study_setup.prepared_weights import site_code_directory
from appliance.trainer.loading.bundle_folder import code_folder
from appliance.trainer.loading.task_errors import task_errors
from appliance.trainer.process.analysis_loader import load_analysis, load_rows
from appliance.trainer.process.analysis_session import find_analysis_data
from appliance.trainer_jobs.job import Caller, Code, Inputs, Job


class AnalysisOutcome(Struct, frozen=True):
    """The outcome of a simulated analysis.

    Attributes:
        tables: the encoded result, as a cluster would commit it.
        sums: the number of sums that the analysis needed.
        error: why the analysis or one of its tables has failed; empty after a success.
        warnings: the warnings about the data, each after the name of its table or site.
    """

    tables: bytes
    sums: int
    error: str
    warnings: list[str]


class AnalysisSimulationJob(Job[AnalysisOutcome], frozen=True):
    result_type: ClassVar[Any] = AnalysisOutcome

    study: Study
    bundle: Bundle | None
    sites: SimulatedSites

    @property
    def code(self) -> Code | None:
        return Code.of_study(self.study, self.bundle)

    @property
    def confined_study(self) -> Study:
        return self.study

    @property
    def is_simulation(self) -> bool:
        return True

    @property
    def activity(self) -> str:
        return "running the analysis"

    @property
    def inputs(self) -> Inputs:
        return self.sites.inputs(self.study)

    def run(self, _: Caller) -> AnalysisOutcome:
        task = self.study.task
        datasets = self._datasets()
        code_dir = self.sites.code_dir
        if code_dir is None and self.sites.configs:
            verify_site_code(task, self.sites.configs)
            code_dir = site_code_directory(self.sites.configs[0], task)

        with (
            code_folder(self.bundle, task, code_dir) as code,
            task_errors(f"the analysis {task.name} fails", code),
        ):
            analysis = load_analysis(task, code)
            tables = {name: load_rows(task, data) for name, data in datasets.items()}

            sites = tables
            if self.sites.is_partition:
                (whole,) = tables.values()
                shards = whole.split(len(self.sites.names))
                sites = dict(zip(self.sites.names, shards, strict=True))
            for name, rows in sites.items():
                name_end = name.encode()[-SITE_NAME_BYTES:]  # the name may be a long path
                rows.site = name_end.decode(errors="ignore")

            transcript, error = run_locally(analysis, task.options, sites, self.study.digest)

        warnings = []
        for name, rows in tables.items():
            warnings += [f"{name}: {text}" for text in rows.warnings]
        for name, rows in sites.items():
            warnings += [f"{name}: {text}" for text in rows.findings]
        return AnalysisOutcome(
            tables=transcript.result or b"{}", sums=len(transcript.sums), error=error, warnings=warnings
        )

    def _datasets(self) -> dict[str, Data]:
        """Return each site's table by its name, or the one table that all sites divide."""
        sites = self.sites
        if sites.is_partition:
            whole = replace(sites.shards[0], shards=1)
            name = Path(whole.path or "").stem
            return {name: whole}
        if sites.shards:
            return dict(zip(sites.names, sites.shards, strict=True))

        datasets = {}
        for config in sites.configs:
            with naming_site(config.node):
                datasets[config.node] = find_analysis_data(self.study, config.data)
        return datasets
