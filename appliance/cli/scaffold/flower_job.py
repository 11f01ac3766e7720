"""The part of ``p2pfl-node study new --flower`` that runs the app."""

import contextlib
import json
import tempfile
from pathlib import Path
from typing import Any, ClassVar

from appliance.cli.jobs.job import Caller, Code, Inputs, Job
from appliance.cli.jobs.site_python import trainer_python
from appliance.common.errors import OperatorError
from appliance.config.config import Config
from appliance.protocol.bundle import Bundle
from appliance.protocol.settings import Data, Machine
from appliance.protocol.study import Study
from appliance.trainer.flower.capture import (
    require_supported_strategy,
)
from appliance.trainer.programs.program import Program, SiteSettings

_ACTIVITY = "running the ServerApp against synthetic replies"


class RecordingJob(Job[list[Any]], frozen=True):
    """Records two runs of a ServerApp.

    Attributes:
        python: the value of ``--python``.
        may_write: whether the app may change the site's files.
    """

    result_type: ClassVar[Any] = list[dict[str, Any]]

    config: Config | None
    study: Study
    bundle: Bundle
    sites: int
    python: Path | None
    may_write: bool

    @property
    def code(self) -> Code | None:
        return Code.of_study(self.study, self.bundle)

    @property
    def activity(self) -> str:
        return _ACTIVITY

    @property
    def inputs(self) -> Inputs:
        return Inputs(python=self.python)

    @property
    def is_read_only(self) -> bool:
        return not self.may_write  # this also stops native code on a kernel without Landlock

    def run(self, caller: Caller) -> list[Any]:
        if self.config is None:
            site = SiteSettings(Data(shards=self.sites), Machine())
        else:
            site = SiteSettings.of_node(self.config, self.study)
            site = site.with_python(site.machine.python or trainer_python(self.config))
        return _record(self.study, self.bundle, site.with_python(self.python), self.sites, caller)


def _record(study: Study, bundle: Bundle, site: SiteSettings, sites: int, caller: Caller) -> list[Any]:
    """Each run has its own process, because a ServerApp may keep its strategy in a module."""
    runs = []
    with tempfile.TemporaryDirectory(prefix="p2pfl-node.flower.") as name:
        scratch = Path(name)
        for number, run in enumerate(("falling", "rising")):
            caller.progress(_ACTIVITY, number, 2)
            with (
                contextlib.closing(Program(study, bundle, site, scratch)) as program,
                open(scratch / "log", "wb") as log,
            ):
                program.start(["appliance.trainer.flower.recording", run, sites], scratch / run, scratch / "none", log)
                if program.wait(None) or not (scratch / f"{run}.json").exists():
                    with contextlib.suppress(FileNotFoundError):  # such a strategy may fail on synthetic replies
                        require_supported_strategy(json.loads((scratch / "strategies.json").read_bytes()))
                    failure = program.failure()
                    raise OperatorError(f"the app fails at this site: {failure}" if failure.exception else failure.text)
            runs.append(json.loads((scratch / f"{run}.json").read_bytes()))
            require_supported_strategy(runs[-1]["strategies"])
    return runs
