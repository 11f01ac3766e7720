"""The part of ``p2pfl-node study new --flower`` that runs the app."""

import dataclasses
import functools
import tempfile
from pathlib import Path
from typing import Any, ClassVar

from appliance.common.toml_text import format_key, format_setting
from appliance.config.config import Config
from appliance.protocol.bundle import Bundle
from appliance.protocol.settings import Data, Machine
from appliance.protocol.study import Study
from appliance.trainer.flower.capture import require_supported_strategy
from appliance.trainer.flower.plan import Recording
from appliance.trainer.flower.recorder import record
from appliance.trainer.programs.program import Program
from appliance.trainer.programs.site_settings import SiteSettings
from appliance.trainer_jobs.job import Caller, Code, Inputs, Job
from appliance.trainer_jobs.site_python import study_python

_ACTIVITY = "running the ServerApp against synthetic replies"
_RUNS = ("falling", "rising")
"""The two recorded runs, named after the trend of the metrics in their synthetic replies."""


class RecordingJob(Job[list[Recording]], frozen=True):
    """Records two runs of a ServerApp.

    Attributes:
        python: the value of ``--python``.
        may_write: whether the app may change the site's files.
        files_dir: the directory with the files that the study pins, which the site may not have yet.
    """

    # Not ``Recording``: msgspec would then validate and convert values that come from the app.
    result_type: ClassVar[Any] = list[dict[str, Any]]

    config: Config | None
    study: Study
    bundle: Bundle
    sites: int
    python: Path | None
    may_write: bool
    files_dir: Path | None = None

    @property
    def code(self) -> Code | None:
        return Code.of_study(self.study, self.bundle)

    @property
    def confined_study(self) -> Study:
        return self.study

    @property
    def activity(self) -> str:
        return _ACTIVITY

    @property
    def inputs(self) -> Inputs:
        pinned = Inputs.of_task(self.study.task, self.files_dir)
        return Inputs(paths=pinned.paths, python=self.python)

    @property
    def is_read_only(self) -> bool:
        return not self.may_write  # this also stops native code on a kernel without Landlock

    def find_warnings(self) -> list[str]:
        """Return a warning if the study will run in another interpreter than its recording."""
        if self.python is None:
            return []

        setting = format_setting("python", self.python.absolute())
        remedy = f"set {setting} under [{format_key('data', self.study.task.data)}] in node.toml"
        remedy += ", or add the study's packages with study prepare"
        if self.config is None:
            return [f"--python applies only to this recording; for the study, {remedy}"]

        python = study_python(self.config, self.study)
        if _is_same_environment(Path(python), self.python):
            return []
        return [f"--python applies only to this recording, and the study will run in {python}; to change it, {remedy}"]

    def site_settings(self) -> SiteSettings:
        if self.config is None:
            site = SiteSettings(data=Data(shards=self.sites), machine=Machine())
        else:
            site = SiteSettings.of_node(self.config, self.study)
            if not site.data.python:
                site = site.with_python(study_python(self.config, self.study))
        site = site.with_python(self.python)
        return dataclasses.replace(site, code_dir=self.files_dir)

    def run(self, caller: Caller) -> list[Recording]:
        site = self.site_settings()
        recordings = []
        with tempfile.TemporaryDirectory(prefix="p2pfl-node.flower.") as scratch:
            new_program = functools.partial(Program, self.study, self.bundle, site, Path(scratch))
            for number, run in enumerate(_RUNS):
                caller.progress(_ACTIVITY, number, len(_RUNS))
                recording = record(run, self.sites, new_program, Path(scratch))
                require_supported_strategy(recording["strategies"])
                recordings.append(recording)
        return recordings


def _is_same_environment(one: Path, other: Path) -> bool:
    """The interpreters of different virtual environments are links to one file, so their directories must agree too."""
    return one.resolve() == other.resolve() and one.parent.resolve() == other.parent.resolve()
