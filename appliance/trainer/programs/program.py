"""Starts and ends the process of a bundle's script or Flower app."""

import contextlib
import json
import logging
import os
import signal
import subprocess
import sys
from pathlib import Path
from typing import IO

from appliance.common.errors import CODE_FAILED, ENVIRONMENT_FAILED
from appliance.protocol.bundle import Bundle
from appliance.protocol.study import Study
from appliance.system.files import state_errors
from appliance.system.private_process import PRIVATE_VARIABLE
from appliance.system.terminal import STDERR, STDIN
from appliance.task_types.registry import task_type
from appliance.trainer.confinement import launch
from appliance.trainer.confinement.boundary import Boundary, prepare_directories
from appliance.trainer.confinement.unit_client import UnitProcess
from appliance.trainer.loading.scratch_directory import ScratchDirectory
from appliance.trainer.loading.working_copies import pinned_copy_path
from appliance.trainer.loading.workspace import copy_missing
from appliance.trainer.programs import bootstrap, site_customization
from appliance.trainer.programs.bundle_links import link_beside_code, remove_hidden_copies, require_unpinned
from appliance.trainer.programs.closed_dataset import close_boundary, without_paths
from appliance.trainer.programs.copy_on_write import describe_shared_files
from appliance.trainer.programs.descendants import KILL_ALL_SIGNAL, find_descendants
from appliance.trainer.programs.echo import Echo
from appliance.trainer.programs.environment import link_packages, program_environment
from appliance.trainer.programs.failures import Failure
from appliance.trainer.programs.fork_client import ForkedProcess, ForkServers
from appliance.trainer.programs.links import remove_former_links
from appliance.trainer.programs.missing_packages import find_missing_packages
from appliance.trainer.programs.output_log import OutputLog
from appliance.trainer.programs.script_channel import ScriptChannel
from appliance.trainer.programs.script_seed import seed_variables
from appliance.trainer.programs.site_settings import SiteSettings
from appliance.trainer.programs.stacks import dump_stacks
from appliance.trainer.programs.write_log import find_writable_files
from appliance.trainer.units.listing import require_unit
from appliance.trainer.units.server import ScriptLedger, UnitServer

TERMINATION_TIMEOUT_S = 5.0

log = logging.getLogger(__name__)


class Program:
    """A bundle's program, in its own process group. The caller must ``close`` it. Raises OperatorError.

    Attributes:
        scratch: holds temporary files, until ``close``.
        package_versions: the interpreter's version of each package of ``task.requirements``.
        may_restart: whether the site lets the trainer restart a program that hangs.
    """

    def __init__(self, study: Study, bundle: Bundle, site: SiteSettings, parent: Path) -> None:
        if site.boundary is not None:
            launch.require_confinement(site.boundary)
            prepare_directories(site.boundary.trainer_dir, *site.boundary.own_directories)
        names_packages = study.task.requirements or study.task.packages
        probe_boundary = site.boundary if names_packages else None
        packages = find_missing_packages(site.python, study.task, bundle, site.data, boundary=probe_boundary)
        if packages.errors:
            raise packages.to_error(study.task)
        require_unpinned(site.data.links or {}, study.task.files)
        if study.is_private_script:
            require_unit(site.data, study.task.data)

        self.study = study
        self.variables: dict[str, str] = {}
        """Additions to the program's environment."""
        self.package_versions = packages.versions
        self.dataset = site.data
        self.boundary = site.boundary
        self.trial_boundary: Boundary | None = None
        """Confines a private script that has no ``boundary``, because the process that starts it is confined."""
        self.fork_servers: ForkServers | None = None
        """Only a simulation sets them, because it starts one script many times."""
        self.may_restart = site.machine.restart_hung
        self._bundle = bundle
        self._site = site
        self._process: subprocess.Popen[bytes] | ForkedProcess | None = None
        self._log: OutputLog | None = None
        self._server: UnitServer | None = None
        self._channel: ScriptChannel | None = None
        self._directory = ScratchDirectory(bundle, study.task, site.code_dir, parent)
        self._code = self._directory.code
        self._pinned_copy = pinned_copy_path(parent, study)
        self.scratch = self._directory.temporary

    @property
    def pid(self) -> int | None:
        """The ID of the subreaper from which all of the program's processes descend, once it has started."""
        return None if self._process is None else self._process.pid

    @property
    def bundled_files(self) -> list[str]:
        """The relative paths of the study's code and pinned files."""
        return [*self._bundle.files, *self.study.task.files]

    def start_training(
        self, workspace: Path, socket: Path, echo: Echo | None, ledger: ScriptLedger | None = None
    ) -> None:
        """Start the program that does the study's work. Its output goes to a log in ``workspace``, and to ``echo``.

        With None for ``echo``, the program reads and writes this process's terminal instead. Only a private
        script uses ``ledger``.
        """
        task = self.study.task
        for warning in self._site.node_config_warnings(task):
            log.warning("study %s: %s", self.study.name, warning)

        if runner := task_type(task).runner_module:
            arguments: list[object] = [runner]
            python = sys.executable
        else:
            script_arguments = task_type(task).script_arguments
            if script_arguments is None:  # a stored study without the key
                script_arguments = [self.study.name]
            arguments = [task.options["script"], *script_arguments]
            python = ""
            self._open_channel(workspace, ledger)

        if echo is None:
            self.start(arguments, workspace, socket, STDERR, python=python, stdin=STDIN)
            return
        self._log = OutputLog(workspace, echo)
        with self._log.pipe as output:
            self.start(arguments, workspace, socket, output, python=python)

    def _open_channel(self, workspace: Path, ledger: ScriptLedger | None) -> None:
        """Every script gets one, because only its run shows whether it asks for records."""
        is_private = self.study.is_private_script
        assert ledger is not None or not is_private  # noqa: S101 - otherwise a bug
        self._server = UnitServer(self.dataset, self.study.task.data, ledger if is_private else None)
        with state_errors("start a program in", workspace):
            self._channel = ScriptChannel(self._server, bootstrap.wait_marker(self.scratch))
        self.variables.update(self._channel.variables)
        if is_private:
            self.variables[PRIVATE_VARIABLE] = "1"

    def start(
        self,
        arguments: list[object],
        workspace: Path,
        socket: Path,
        output: IO[bytes] | int | None,
        *,
        python: str = "",
        stdin: int = subprocess.DEVNULL,
    ) -> None:
        """Start a script or a module in the working directory ``workspace``, by default in the site's interpreter."""
        command = bootstrap.command(python or self._site.python, *arguments)
        site = self._site
        boundary = self.boundary
        if self.study.is_private_script:
            boundary = close_boundary(boundary or self.trial_boundary, site.data)
            site = without_paths(site)

        environment = program_environment(self.study, site, self._code, self.scratch, socket)
        environment.update(seed_variables(self.study, self._bundle))
        environment.update(self.variables)
        links = site.data.links or {}
        with state_errors("create the dataset's links in", self._code):
            link_beside_code(self._code, links)
        with state_errors("write", workspace):
            remove_former_links(workspace, links)
            remove_hidden_copies(self._bundle, workspace, links)
        self._directory.set_workspace(workspace, reserved=links, pinned_copy=self._pinned_copy)
        with state_errors("read", self._code):
            shared_files = describe_shared_files(self._code / name for name in self.study.task.files)
        environment[site_customization.SHARED_FILES_VARIABLE] = shared_files
        with state_errors("write", self.scratch):
            link_packages(self.scratch / "lib")

        if boundary is not None:
            boundary = boundary.with_directory(self._directory.path)

        uses_terminal = stdin == STDIN
        inherited = [] if self._channel is None else [self._channel.script_end.fileno()]
        with state_errors("start a program in", workspace):
            workspace.mkdir(mode=0o700, parents=True, exist_ok=True)
            if task_type(self.study.task).script_arguments is not None:
                reserved = [workspace / name for name in links]
                copy_missing(self._code, workspace, reserved)  # for relative paths, as in ``--config train.yaml``
            may_fork = boundary is None and not self.study.is_private_script
            forked = self._fork(arguments, environment, workspace, output) if may_fork else None
            self._process = forked or launch.spawn(
                boundary,
                command,
                environment,
                cwd=workspace,
                stdin=stdin,
                stdout=output,
                stderr=output,
                pass_fds=inherited,
                # Job control would stop a background group of this session as soon as it reads the terminal.
                start_new_session=uses_terminal,
                process_group=None if uses_terminal else 0,
            )

    def _fork(
        self, arguments: list[object], environment: dict[str, str], workspace: Path, output: IO[bytes] | int | None
    ) -> ForkedProcess | None:
        """Return None unless the program is a script of this Python that writes to a pipe, and may be forked."""
        if self.fork_servers is None or self._channel is None or self._site.python != sys.executable:
            return None
        if output is None or isinstance(output, int):
            return None
        return self.fork_servers.start(
            self._code,
            [str(argument) for argument in arguments],
            environment,
            directory=workspace,
            output=output.fileno(),
            channel=self._channel.script_end.fileno(),
        )

    def wait(self, timeout_s: float | None) -> int | None:
        """Return the exit status, which is negative for a signal, or None if the program is still running."""
        if self._process is None:
            return None
        try:
            return self._process.wait(timeout_s)
        except subprocess.TimeoutExpired:
            return None

    def dump_stacks(self) -> None:
        """Write the stacks of the threads of all its Python processes to the log."""
        if isinstance(self._process, UnitProcess):
            self._process.dump_stacks()
        elif self._log is not None:
            dump_stacks(self._descendants(), self._log.add_line)

    def find_writable_files(self) -> set[str]:
        """Return the real paths that the program's processes have open for writing."""
        if isinstance(self._process, UnitProcess):
            return self._process.find_writable_files()
        return find_writable_files(self._descendants())

    def _descendants(self) -> list[int]:
        return [] if self.pid is None else find_descendants(root=self.pid)

    def kill(self) -> None:
        """End the program at once. One that hangs would never finish its handler of SIGTERM."""
        if self._process is not None:
            self._process.send_signal(KILL_ALL_SIGNAL)
            self.wait(TERMINATION_TIMEOUT_S)

    def failure(self) -> Failure:
        """Return why the program has exited."""
        with contextlib.suppress(OSError, ValueError, TypeError):
            content = bootstrap.failure_path(self.scratch).read_bytes()
            fields = json.loads(content)  # ``bootstrap.fail`` writes a ``Failure`` as a JSON array
            return Failure(*fields)

        status = self.wait(timeout_s=0) or 0
        return exit_failure(status)

    def save_output(self) -> None:
        """Add the files that the program has written into its code directory to its workspace."""
        self._directory.save_output()

    def close_ledger(self) -> None:
        """Allow a private script no further round."""
        if self._server is not None:
            self._server.close_ledger()

    def close(self) -> None:
        """End the program with all of its descendants, save its output, and remove ``scratch``."""
        if self._process is not None:
            self._signal_group(self._process.pid, signal.SIGTERM)
            self._process.send_signal(KILL_ALL_SIGNAL)
            self.wait(TERMINATION_TIMEOUT_S)
            self._signal_group(self._process.pid, signal.SIGKILL)  # in case the subreaper itself was killed
        self._process = None
        self.close_ledger()
        if self._channel is not None:
            self._channel.close()
        if self._log is not None:
            self._log.drain()
        self._directory.close()

    def _signal_group(self, group: int, signum: int) -> None:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(group, signum)
        self.wait(TERMINATION_TIMEOUT_S)


def exit_failure(status: int) -> Failure:
    """Return the failure of a program that has ended without an exception."""
    if status == -signal.SIGKILL:
        text = "the program was killed, perhaps for lack of memory; give the trainer more (MemoryMax)"
        return Failure(text=text, kind=ENVIRONMENT_FAILED)
    if status < 0:
        return Failure(text=f"the program was killed by a signal ({signal.strsignal(-status)})", kind=CODE_FAILED)
    return Failure(text=f"the program exited with status {status} before it submitted its work", kind=CODE_FAILED)
