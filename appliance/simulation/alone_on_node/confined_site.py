"""A site without a node inside the trainer. Its script is confined like the study's, but to its own directories."""

import dataclasses
from collections.abc import Callable
from pathlib import Path

from msgspec.structs import replace

from appliance.common.clock import system_clock
from appliance.common.errors import OperatorError
from appliance.protocol.bundle import Bundle
from appliance.protocol.study import Study
from appliance.simulation.program_site import ProgramSite
from appliance.simulation.site import SiteSetup
from appliance.site.client import SOCKET
from appliance.site.own_model import pending_path
from appliance.trainer.programs.bootstrap import wait_marker
from appliance.trainer.programs.hangs import MAX_START_UP_S
from appliance.trainer.programs.program import Program
from appliance.trainer.programs.program_data import ProgramData
from appliance.trainer.programs.site_settings import SiteSettings


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Directories:
    """Where a script trains alone.

    Attributes:
        root: has the progress, the site API's files, and the script's kept state.
        scratch: the parent of the directories with running code.
    """

    root: Path
    workspace: Path
    scratch: Path

    @property
    def kept_state(self) -> Path:
        return self.root / "kept"


class ConfinedSite(ProgramSite):
    """Methods raise OperatorError, and whatever ``supervise`` raises."""

    def __init__(
        self,
        study: Study,
        bundle: Bundle,
        settings: SiteSettings,
        directories: Directories,
        *,
        name: str,
        data: ProgramData,
        supervise: Callable[[Program], None],
    ) -> None:
        """``settings`` are those of the study's own script. ``supervise`` is called often while the script works."""
        setup = SiteSetup(name=name, datasets={study.task.data: settings.data}, alias=f"{study.name} alone")
        super().__init__(study, bundle, setup, directories.root)
        self.workspace = directories.workspace
        self._directories = directories
        self._data = data
        self._supervise = supervise

        kept_state = directories.kept_state
        boundary = settings.boundary
        if boundary is not None:
            socket_directory = (directories.root / SOCKET).parent
            boundary = replace(boundary, own_directories=(self.workspace, kept_state, socket_directory))
        self.settings = dataclasses.replace(settings, checkpoints=kept_state, kept_state=kept_state, boundary=boundary)

        self._advance: object = None
        self._advanced_at = system_clock()

    def _create_program(self) -> Program:
        program = Program(self._study, self._bundle, self.settings, self._directories.scratch)
        self._data.follow(program, claims=0, is_restarted=False)
        return program

    def _wait(self, program: Program) -> int | None:
        self._supervise(program)
        self._require_advance(program)
        return super()._wait(program)

    def _require_advance(self, program: Program) -> None:
        """Raise OperatorError if the script hangs, because the site's other studies would never train alone."""
        advance = [(each.order.number, each.advances) for each in self._queue.unfinished], self._read_personal_advance()
        if advance != self._advance or wait_marker(program.scratch).exists():
            self._advance = advance
            self._advanced_at = system_clock()

        limit_s = max(self._study.rounds.deadline_s, MAX_START_UP_S)
        if program.may_restart and system_clock() > self._advanced_at + limit_s:
            program.kill()
            raise OperatorError(f"the script hangs: it has not advanced for {limit_s:g} s")

    def _read_personal_advance(self) -> int:
        try:
            return pending_path(self._directories.kept_state, self._study.name).stat().st_mtime_ns
        except FileNotFoundError:
            return 0
