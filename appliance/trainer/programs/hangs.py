"""Watches a program's advances, decides on its restart, and tells the node."""

import contextlib
import logging
from pathlib import Path

import msgspec
from msgspec.structs import replace

from appliance.common.errors import OperatorError
from appliance.protocol.notices import NoticesReport
from appliance.site.client import Site
from appliance.site.work_orders import HangReport, SiteInfo, StepsReport
from appliance.system.checksummed import read_or_default, write_checksummed
from appliance.system.files import state_errors
from appliance.trainer.loading.workspace import revision_state_path, workspace_path
from appliance.trainer.programs.bootstrap import start_up_marker, wait_marker
from appliance.trainer.programs.output_log import LOG_FILE
from appliance.trainer.programs.pace import LearnedLimits, Pace
from appliance.trainer.programs.program import Program

MAX_START_UP_S = 1800.0
"""For this long, a program advances the work, although it is still starting."""
MAX_SAMPLE_GAP_S = 2.0
"""During a longer gap between two looks, the program had no work, or the node or this process stood still."""
_LIMITS_FILE = ".pace"
_LIMITS_MAGIC = b"p2pfl-node pace of a program 1\n"
_limits_decoder = msgspec.json.Decoder(LearnedLimits)

log = logging.getLogger(__name__)


class HangWatch:
    """Watches one run of a program, which hangs if it does not advance within ``Pace.limit_s``. Raises StateError."""

    def __init__(self, program: Program, trainer_dir: Path, before_start: SiteInfo, now: float) -> None:
        study = program.study
        self._program = program
        self._stacks_hint = f"the stacks of its threads are in {workspace_path(trainer_dir, study) / LOG_FILE}"
        self._path = revision_state_path(trainer_dir, study) / _LIMITS_FILE
        self._stored = read_or_default(LearnedLimits(), self._path, _LIMITS_MAGIC, _limits_decoder.decode)
        self._pace = Pace(study.rounds.deadline_s, self._stored)

        self._claims_before_start = before_start.claims
        self._advance = before_start.latest_advance
        self._is_starting = True
        self._personal_advance: int | None = None
        self._sampled_at = now
        self._has_dumped_stacks = False
        self._reported: tuple[int, bool] | None = None
        """The work for which the node knows of the current gap, and whether it knows it as a hang."""

    @property
    def stalled_s(self) -> float:
        """The time since the latest advance if it is long enough to show; otherwise 0."""
        return self._pace.gap_s if self._pace.gap_s >= self._pace.base_limit_s else 0.0

    @property
    def is_hung(self) -> bool:
        """Whether the program has exceeded its limit, and was left running."""
        return self._has_dumped_stacks

    def must_restart(self, site: Site, info: SiteInfo, now: float) -> bool:
        """Look at a program that has work. Report any long gap, and return whether to restart the program."""
        if info.work is None:
            return False
        self._count_time(now)

        scratch = self._program.scratch
        is_starting = info.claims == self._claims_before_start or start_up_marker(scratch).exists()
        if is_starting and self._pace.gap_s < MAX_START_UP_S:
            _send(site, info.work, "steps", StepsReport())

        advance = info.latest_advance
        is_new = advance != self._advance and advance is not None and advance.study == self._program.study.digest
        if is_new or is_starting != self._is_starting:
            self._advance = advance
            self._is_starting = is_starting
            self._pace.on_advance(advance if is_new else None, is_starting=is_starting)
            self._on_gap_ended()
        if wait_marker(scratch).exists():
            self._pace.gap_s = 0.0

        if self._decide_on_restart():
            self._report_restart(site, info.work)
            return True
        self._report_gap(site, info.work)
        return False

    def must_restart_without_work(self, advance: int, now: float) -> bool:
        """Look at a script in its personal epochs. ``advance`` changes whenever they advance."""
        self._count_time(now)
        if advance != self._personal_advance:
            self._personal_advance = advance
            self._pace.on_advance(None, is_starting=False)
            self._on_gap_ended()
        return self._decide_on_restart()

    def _count_time(self, now: float) -> None:
        self._pace.gap_s += min(now - self._sampled_at, MAX_SAMPLE_GAP_S)
        self._sampled_at = now

    def _on_gap_ended(self) -> None:
        self._has_dumped_stacks = False
        self._store(self._pace.learned)

    def _decide_on_restart(self) -> bool:
        if self._has_dumped_stacks or self._pace.gap_s < self._pace.limit_s:
            return False
        self._has_dumped_stacks = True
        self._program.dump_stacks()

        learned = self._pace.learned
        if learned.is_restarted or not self._program.may_restart:
            return False
        return self._store(replace(learned, is_restarted=True))  # an unrecorded restart could recur without end

    def _store(self, limits: LearnedLimits) -> bool:
        """Return whether the next run of the program will know these limits."""
        if limits == self._stored:
            return True
        self._stored = limits
        try:
            with state_errors("write", self._path):
                self._path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            write_checksummed(self._path, _LIMITS_MAGIC, msgspec.json.encode(limits))
        except OperatorError as error:
            log.warning("study %s: can't record the pace of its program: %s", self._program.study.name, error)
            return False
        return True

    def _report_restart(self, site: Site, work: int) -> None:
        event = f"hung, and was restarted: it had not advanced for {self._pace.gap_s:.0f} s; {self._stacks_hint}"
        text = f"the program of {self._program.study.name} {event}"
        log.warning("%s", text)
        _send(site, work, "steps", StepsReport(steps=0))
        _send(site, work, "notices", NoticesReport({"hung": f"it {event}"}))  # unlike the report, it outlasts the work
        _send(site, work, "hang", HangReport(text=text))

    def _report_gap(self, site: Site, work: int) -> None:
        """Tell the node when a long gap begins, becomes a hang, continues in another work, or ends."""
        is_hung = self._has_dumped_stacks
        state = (work, is_hung) if self.stalled_s else None
        if state == self._reported:
            return
        self._reported = state

        text = ""
        if is_hung:
            reason = "it has not got through a round since its last restart"
            if not self._program.may_restart:
                reason = "trainer.restart_hung is false"
            name = self._program.study.name
            text = f"the program of {name} hangs or waits. It is not restarted, as {reason}; {self._stacks_hint}"
            log.warning("%s", text)
        _send(site, work, "hang", HangReport(text=text, stalled_s=self.stalled_s))


def _send(site: Site, work: int, route: str, report: msgspec.Struct) -> None:
    with contextlib.suppress(OperatorError):  # the work has ended, or the node is down
        site.ask("PUT", f"/v1/work/{work}/{route}", msgspec.json.encode(report))
