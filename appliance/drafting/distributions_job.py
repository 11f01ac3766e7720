"""Asks an interpreter for its packages. As a job, it never starts a site's interpreter as root."""

import subprocess
from typing import Any, ClassVar

import msgspec
from msgspec import Struct

from appliance.protocol.settings import Data
from appliance.trainer.programs.missing_packages import run_probe
from appliance.trainer_jobs.job import Caller, Job


class Installed(Struct, frozen=True):
    """See ``probe.Distributions``. ``error`` says why the interpreter ``python`` gave no answer."""

    python: str = ""
    providers: dict[str, list[str]] = {}
    versions: dict[str, str] = {}
    error: str = ""


class DistributionsJob(Job[Installed], frozen=True):
    result_type: ClassVar[Any] = Installed

    python: str
    data: Data
    modules: list[str]

    @property
    def code(self) -> None:
        return None  # no module is imported

    @property
    def is_read_only(self) -> bool:
        return True

    def run(self, _: Caller) -> Installed:
        try:
            answer = run_probe(self.python, self.data, self.modules, "--distributions")
            return msgspec.json.decode(answer, type=Installed)
        except OSError as error:
            return Installed(error=f"{self.python} can't be run ({error.strerror})")
        except (subprocess.SubprocessError, msgspec.MsgspecError):
            return Installed(error=f"{self.python} is not a working Python 3.11 or later")
