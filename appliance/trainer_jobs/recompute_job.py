"""The part of ``p2pfl-node evidence --recompute`` that runs the analysis."""

from pathlib import Path
from typing import Any, ClassVar

from appliance.analysis.run import begins_with, recompute
from appliance.analysis.versions import EARLIER_STUDIES_VERSION, VERSION, VERSIONS
from appliance.common.errors import OperatorError, RemoteError
from appliance.common.ids import Digest
from appliance.protocol.bundle import Bundle
from appliance.protocol.settings import TaskSettings
from appliance.protocol.transcript import Transcript
from appliance.task_types.registry import task_type
from appliance.trainer.loading.bundle_folder import code_folder
from appliance.trainer.process.analysis_loader import load_analysis
from appliance.trainer_jobs.job import Caller, Code, Inputs, Job


class RecomputeJob(Job[bytes], frozen=True):
    """Returns the encoded tables that follow from the totals. ``study`` is the study's digest."""

    result_type: ClassVar[Any] = bytes

    task: TaskSettings
    study: Digest
    bundle: Bundle | None
    code_dir: Path | None
    totals: bytes

    @property
    def code(self) -> Code | None:
        digest = self.task.code_digest
        return Code(digest=digest, study=self.study) if digest else None

    @property
    def inputs(self) -> Inputs:
        return Inputs.of_task(self.task, self.code_dir)

    def run(self, _: Caller) -> bytes:
        task = self.task
        # The first sum shows which version the sites ran. The earlier versions of a plug-in differ only in how rows are
        # read, and no row is read here.
        versions = VERSIONS if task_type(task).declares_totals else (VERSION, EARLIER_STUDIES_VERSION - 1)

        with code_folder(self.bundle, task, self.code_dir) as code_dir:
            analyses = [load_analysis(task, code_dir, version) for version in versions]
            try:
                transcript = Transcript.decode(self.totals)
                for analysis in analyses:
                    if begins_with(analysis, task.options, transcript):
                        return recompute(analysis, task.options, transcript)
                return recompute(analyses[0], task.options, transcript)
            except (OperatorError, RemoteError) as error:
                raise OperatorError(
                    f"the result can't be recomputed: {error}", remedy="use the release that the sites ran"
                ) from None
