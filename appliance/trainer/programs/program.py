"""Starts and ends the process of a bundle's script or Flower app."""

import contextlib
import json
import os
import signal
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path
from typing import IO

import msgspec
from msgspec import UNSET, Struct

import appliance
from appliance.common.errors import OperatorError
from appliance.config.config import Config
from appliance.config.privacy_limit import find_budget_conflict
from appliance.config.task_types.registry import task_type
from appliance.protocol.bundle import Bundle
from appliance.protocol.settings import Data, Machine, TaskSettings
from appliance.protocol.study import Study
from appliance.site.order_source import STUDY_VARIABLE
from appliance.system.files import state_errors
from appliance.trainer.datasets.builtin import find_data
from appliance.trainer.loading.scratch_directory import ScratchDirectory
from appliance.trainer.programs import bootstrap, probe
from appliance.trainer.programs.descendants import KILL_ALL_SIGNAL
from appliance.trainer.programs.failures import Failure

PROBE_TIMEOUT_S = 60.0
TERMINATION_TIMEOUT_S = 5.0
_UNINHERITED_VARIABLES = ("NOTIFY_SOCKET", "WATCHDOG_USEC", "WATCHDOG_PID", "PYTHONPATH", "P2PFL_CONFIG", "P2PFL_DATA")


class MissingPackages(Struct, frozen=True):
    """What an interpreter lacks.

    Attributes:
        errors: what the code can't start without.
        warnings: what the code may not need.
    """

    errors: list[str]
    warnings: list[str] = []


# Created at import time, because msgspec crashes if two threads use a type for the first time concurrently.
_missing_decoder = msgspec.json.Decoder(MissingPackages)


@dataclass(frozen=True, slots=True)
class SiteSettings:
    """What a site gives a program: the study's dataset, and ``[trainer]`` and ``studies.code`` of its node.toml."""

    data: Data
    machine: Machine
    code_dir: Path | None = None

    @classmethod
    def of_node(cls, config: Config, study: Study) -> "SiteSettings":
        """Raises OperatorError if the site lacks the study's dataset, or its privacy budget excludes the study."""
        if conflict := find_budget_conflict(study, config.data):
            raise OperatorError(conflict)
        return cls(data=find_data(study, config.data), machine=config.trainer, code_dir=config.studies.code)

    def with_python(self, python: Path | str | None) -> "SiteSettings":
        """Return these settings with another interpreter, if one is given."""
        machine = self.machine
        if python:
            machine = msgspec.structs.replace(machine, python=Path(python))
        return SiteSettings(data=self.data, machine=machine, code_dir=self.code_dir)

    @property
    def python(self) -> str:
        return str(self.machine.python or sys.executable)

    @property
    def node_config(self) -> dict[str, str | int | float | bool]:
        """The dataset's ``node_config``, or else its other keys under the names that Flower's templates use."""
        data = self.data
        if data.node_config is not UNSET:
            return data.node_config

        config: dict[str, str | int | float | bool] = {}
        if data.path:
            config["data-path"] = str(data.path.absolute())
            if data.shards == 1:
                return config
        config["partition-id"] = data.shard
        config["num-partitions"] = data.shards
        return config


def find_missing_packages(python: str, task: TaskSettings, bundle: Bundle) -> MissingPackages:
    """Ask an interpreter what it lacks for a task; "" stands for this interpreter. None of the bundle's code runs."""
    python = python or sys.executable
    runs_program = task_type(task).runs_program
    modules = task_type(task).program_imports
    packages = task.packages if runs_program else {}  # ``task_code`` checks the packages of other tasks
    request = probe.Request(files=dict(bundle.files), modules=list(modules), packages=packages)

    try:
        output = subprocess.run(  # noqa: S603 - the operator's own Python
            [python, probe.__file__],
            input=json.dumps(request).encode(),
            env=_inherited_environment(),
            capture_output=True,
            timeout=PROBE_TIMEOUT_S,
            check=True,
        ).stdout
        _, _, last_line = output.rpartition(b"\n")
        missing = _missing_decoder.decode(last_line)
    except (OSError, subprocess.SubprocessError, msgspec.MsgspecError) as error:
        if isinstance(error, OSError):
            reason = error.strerror
        else:
            reason = "it is not Python 3.11 or later, or can't parse the code"
        return MissingPackages(errors=[f"trainer.python: {python} can't be run ({reason})"])

    location = f" in {python}"
    if runs_program:
        location += " (trainer.python)"
    errors = [message + location for message in missing.errors]
    return MissingPackages(errors=errors, warnings=missing.warnings)


def _inherited_environment() -> dict[str, str]:
    return {name: value for name, value in os.environ.items() if name not in _UNINHERITED_VARIABLES}


class Program:
    """A bundle's program, in its own process group. The caller must ``close`` it. Raises OperatorError.

    Attributes:
        scratch: holds temporary files, until ``close``.
    """

    def __init__(self, study: Study, bundle: Bundle, site: SiteSettings, parent: Path) -> None:
        if errors := find_missing_packages(site.python, study.task, bundle).errors:
            raise OperatorError(f"this site lacks {'; '.join(errors)}")

        self.study = study
        self._site = site
        self._process: subprocess.Popen[bytes] | None = None
        self._directory = ScratchDirectory(bundle, study.task, site.code_dir, parent)
        self._code = self._directory.code
        self.scratch = self._directory.temporary

    @property
    def pid(self) -> int | None:
        """The ID of the subreaper from which all of the program's processes descend, once it has started."""
        return None if self._process is None else self._process.pid

    def start_training(self, workspace: Path, socket: Path, output: IO[bytes] | None = None) -> None:
        """Start the program that does the study's work."""
        task = self.study.task
        if runner := task_type(task).runner_module:
            self.start([runner], workspace, socket, output, python=sys.executable)
        else:
            self.start([task.options["script"], self.study.name], workspace, socket, output)

    def start(
        self, arguments: list[object], workspace: Path, socket: Path, output: IO[bytes] | None, *, python: str = ""
    ) -> None:
        """Start a script or a module in the working directory ``workspace``, by default in the site's interpreter."""
        command = bootstrap.command(python or self._site.python, *arguments)
        environment = self._environment(socket)
        self._directory.set_workspace(workspace)
        self._link_packages()

        with state_errors("start a program in", workspace):
            workspace.mkdir(mode=0o700, parents=True, exist_ok=True)
            self._process = subprocess.Popen(  # noqa: S603 - approved code, in the operator's own Python
                command,
                cwd=workspace,
                env=environment,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                process_group=0,
            )

    def _environment(self, socket: Path) -> dict[str, str]:
        site = self._site
        setup = bootstrap.Setup(
            code=str(self._code), scratch=str(self.scratch), python=site.python, node_config=site.node_config
        )
        environment = {
            "OMP_NUM_THREADS": str(site.machine.threads),  # an inherited value takes precedence
            **_inherited_environment(),
            "PYTHONPATH": str(self.scratch / "lib"),
            "PYTHONUNBUFFERED": "1",
            "P2PFL_SITE": str(socket.absolute()),
            STUDY_VARIABLE: f"{self.study.name}@{self.study.digest}",
            bootstrap.SETUP_VARIABLE: json.dumps(setup),
            "FLWR_TELEMETRY_ENABLED": "0",
            "FLWR_DISABLE_UPDATE_CHECK": "1",
            "FLWR_HOME": str(self.scratch / "flwr"),
        }

        if site.data.path:
            environment["P2PFL_DATA"] = str(site.data.path.absolute())
        if site.machine.device == "cpu":
            environment["CUDA_VISIBLE_DEVICES"] = ""
        return environment

    def _link_packages(self) -> None:
        """Provide this project's packages without their libraries, which are compiled for this Python."""
        installed = Path(appliance.__file__).parents[1]
        links = self.scratch / "lib"
        with state_errors("write", self.scratch):
            links.mkdir()
            for package in ("appliance", "p2pfl_node"):
                (links / package).symlink_to(installed / package)

    def wait(self, timeout_s: float | None) -> int | None:
        """Return the exit status, which is negative for a signal, or None if the program is still running."""
        if self._process is None:
            return None
        try:
            return self._process.wait(timeout_s)
        except subprocess.TimeoutExpired:
            return None

    def failure(self) -> Failure:
        """Return why the program has exited."""
        with contextlib.suppress(OSError, ValueError, TypeError):
            content = bootstrap.failure_path(self.scratch).read_bytes()
            fields = json.loads(content)  # ``bootstrap.fail`` writes a ``Failure`` as a JSON array
            return Failure(*fields)

        status = self.wait(timeout_s=0) or 0
        return Failure(text=describe_exit(status))

    def save_output(self) -> None:
        """Add the files that the program has written into its code directory to its workspace."""
        self._directory.save_output()

    def close(self) -> None:
        """End the program with all of its descendants, save its output, and remove ``scratch``."""
        if self._process is not None:
            self._signal_group(self._process.pid, signal.SIGTERM)
            self._process.send_signal(KILL_ALL_SIGNAL)
            self.wait(TERMINATION_TIMEOUT_S)
            self._signal_group(self._process.pid, signal.SIGKILL)  # in case the subreaper itself was killed
        self._process = None
        self._directory.close()

    def _signal_group(self, group: int, signum: int) -> None:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(group, signum)
        self.wait(TERMINATION_TIMEOUT_S)


def describe_exit(status: int) -> str:
    if status == -signal.SIGKILL:
        return "the program was killed, perhaps for lack of memory; give the trainer more (MemoryMax)"
    if status < 0:
        return f"the program was killed by a signal ({signal.strsignal(-status)})"
    return f"the program exited with status {status} before it submitted its work"
