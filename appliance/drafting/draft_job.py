"""The base of the jobs that draft a study from a site's data."""

from pathlib import Path
from typing import Any, ClassVar

from appliance.drafting.draft import Draft
from appliance.drafting.study_text import Target
from appliance.protocol.settings import Data
from appliance.trainer_jobs.job import Inputs, Job


class DraftJob(Job[Draft], frozen=True):
    """A job that drafts a study. ``datasets`` has this site's dataset first, and then any datasets of other sites."""

    result_type: ClassVar[Any] = Draft

    name: str
    datasets: list[Data]
    target: Target

    @property
    def activity(self) -> str:
        return "reading the data"

    @property
    def code(self) -> None:
        return None

    @property
    def inputs(self) -> Inputs:
        return Inputs.of_data(self.datasets)

    def template_files(self) -> dict[Path, str]:
        """Return the code to write with the study. A command writes this, and never the result's ``code``."""
        return {}
