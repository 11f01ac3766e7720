"""The part of ``p2pfl-node check`` that reads the site's data. It runs in the trainer's Python.

That may be a site's own Python (``P2PFL_PYTHON``), so this module imports only the libraries that the trainer needs.
"""

from pathlib import Path
from typing import Any, ClassVar

from msgspec.structs import replace

from appliance.common.errors import combine_errors
from appliance.common.wrapping import format_warning
from appliance.config.config import Config
from appliance.protocol.bundle import Bundle
from appliance.protocol.settings import Data
from appliance.protocol.study import Study
from appliance.readiness.assessment import assess_readiness
from appliance.readiness.environment import report_environment
from appliance.readiness.report import DryRun
from appliance.readiness.request import Depth, ReadinessRequest, StudyStart
from appliance.study_setup.base_model import BaseModel
from appliance.system.terminal import is_interactive
from appliance.task_types.registry import task_type
from appliance.trainer.loading.task_code import CodeMismatchError
from appliance.trainer.loading.task_errors import print_traceback
from appliance.trainer.programs.environment import find_task_dataset
from appliance.trainer_jobs.job import Caller, Code, Inputs, Job
from appliance.trainer_jobs.trainer_directory import trainer_dir


class DryRunJob(Job[DryRun], frozen=True):
    """Tries a study on this site's data, without leaving files behind.

    Attributes:
        repin_hint: the remedy if the code differs from the code that the study pins.
        files_dir: the directory with a bundle's pinned files, if the site does not have them.
    """

    result_type: ClassVar[Any] = DryRun

    config: Config
    study: Study
    bundle: Bundle | None = None
    base: BaseModel | None = None
    start: StudyStart = StudyStart()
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
    def confined_study(self) -> Study:
        return self.study

    @property
    def can_debug(self) -> bool:
        return is_interactive()

    @property
    def activity(self) -> str:
        if self.code is not None and is_interactive():
            return ""  # a progress bar would overwrite the code's output, and a debugger's prompt
        if not self.study.kind.has_model:
            return "loading the data, and running the analysis"
        if task_type(self.study.task).runs_program:
            return "loading the data, and training for one round"
        return "loading the data, and training on one batch"

    def run(self, _: Caller) -> DryRun:
        config = self.config
        if self.files_dir is not None:
            config = replace(config, studies=replace(config.studies, code=self.files_dir))

        request = ReadinessRequest(
            study=self.study,
            bundle=self.bundle,
            config=config,
            trainer_dir=trainer_dir(config),
            start=self.start,
            base=self.base,
        )
        assessment = assess_readiness(request, Depth.REPORT)
        run = assessment.run
        if run is None:
            errors = [obstacle.error for obstacle in assessment.obstacles]
            for error in errors:
                print_traceback(error)

            notes = list(assessment.other_versions)  # they may be the cause
            if self.repin_hint and any(isinstance(error, CodeMismatchError) for error in errors):
                notes.append(self.repin_hint)

            combined = combine_errors(errors)
            raise combined.with_cause("; ".join([combined.cause, *notes]))

        lines = [*report_environment(config, self.study), run.report]
        lines += [format_warning(f"{text}.") for text in assessment.other_versions]
        if run.doubt:
            lines.append(format_warning(run.doubt))
        return replace(run, report="\n".join(lines))
