"""Tells a program that hangs from one that is slow, and tells the node about both."""

import contextlib
import logging
from pathlib import Path

import msgspec

from appliance.common.errors import OperatorError
from appliance.protocol.notices import NoticesReport
from appliance.site.client import Site
from appliance.site.work_orders import HangReport, SiteInfo, StepsReport
from appliance.trainer.programs.bootstrap import start_up_marker, wait_marker
from appliance.trainer.programs.process_usage import Usage
from appliance.trainer.programs.program import Program

MIN_IDLE_S = 3.0
MAX_IDLE_S = 300.0
IDLE_SHARE_OF_DEADLINE = 1 / 3
"""The rest of the deadline remains for the restart."""
MIN_CPU_SHARE = 0.02
"""Of one core. Heartbeats, and a process that polls for a deadlocked worker, use less."""
MIN_READ_BYTES_PER_S = 20_000
"""For reads in background threads that reach no storage. A thread that monitors /proc, and torchrun, read less."""
MAX_START_UP_S = 1800.0
"""For this long, a program that computes or reads advances the work, although it is still starting."""
WAITING_ADVICE = "If it waits for a socket or a batch job, set trainer.restart_hung = false"
_MIN_SAMPLE_INTERVAL_S = 0.5
_SAMPLES_PER_LIMIT = 20

log = logging.getLogger(__name__)


class HangWatch:
    """Watches one run of a program. It hangs if it has work, but neither advances, computes, reads nor writes.

    Attributes:
        restarted_work: the work for which the program was last restarted.
        hangs_again: whether the program has hung although it was restarted for the same work.
    """

    def __init__(
        self, program: Program, log_path: Path, before_start: SiteInfo, restarted_work: int | None, now: float
    ) -> None:
        self.restarted_work = restarted_work
        self.hangs_again = False
        self._program = program
        self._log_path = log_path
        self._claims_before_start = before_start.claims
        self._start_up_until = now + MAX_START_UP_S
        idle_s = program.study.rounds.deadline_s * IDLE_SHARE_OF_DEADLINE
        self._limit_s = min(max(idle_s, MIN_IDLE_S), MAX_IDLE_S)
        self._interval_s = max(self._limit_s / _SAMPLES_PER_LIMIT, _MIN_SAMPLE_INTERVAL_S)

        self._sampled_at = now
        self._idle_s = 0.0
        self._without_advance_s = 0.0
        self._usage = Usage()
        self._position = before_start.work, before_start.advances
        self._reported_work: int | None = None

    def must_restart(self, site: Site, info: SiteInfo, now: float) -> bool:
        """Look at a program that has work. Report any hang, and return whether to restart the program."""
        if info.work is None or now < self._sampled_at + self._interval_s:
            return False
        # During a longer gap, the program had no work, or the node or this process stood still.
        self._idle_s += min(now - self._sampled_at, 2 * self._interval_s)
        self._sampled_at = now

        is_busy = self._has_used_resources()
        is_starting = info.claims == self._claims_before_start or start_up_marker(self._program.scratch).exists()
        if not is_starting:
            self._start_up_until = now + MAX_START_UP_S
        elif is_busy and now < self._start_up_until:
            _send(site, info.work, "steps", StepsReport())

        position = info.work, info.advances
        if is_busy or position != self._position or wait_marker(self._program.scratch).exists():
            self._position = position
            self._idle_s = 0.0
            self._withdraw_report(site)
            return False

        if self._idle_s < self._limit_s:
            return False
        # Otherwise, the polling of a program that is left running would add up to work.
        self._idle_s = 0.0
        self._usage = self._program.usage()
        if self._reported_work == info.work:
            return False
        return self._on_hang(site, info.work)

    def hangs_without_work(self, advance: int, now: float) -> bool:
        """Look at a script in its personal epochs, which have no deadline. ``advance`` changes with each step."""
        if now < self._sampled_at + self._interval_s:
            return False
        elapsed_s = min(now - self._sampled_at, 2 * self._interval_s)
        self._sampled_at = now
        self._idle_s += elapsed_s
        self._without_advance_s += elapsed_s

        if self._has_used_resources() or not self._program.may_restart:
            self._idle_s = 0.0
        if self._position != (None, advance):
            self._position = None, advance
            self._idle_s = 0.0
            self._without_advance_s = 0.0

        advance_limit_s = max(MAX_START_UP_S, self._program.study.rounds.longest_wait_s)
        return self._idle_s >= self._limit_s or self._without_advance_s >= advance_limit_s

    def _has_used_resources(self) -> bool:
        """Return whether the program has computed, read or written since it became idle."""
        usage = self._program.usage()
        cpu_s = abs(usage.cpu_s - self._usage.cpu_s)  # it falls if a process ends unreaped
        read_bytes = abs(usage.all_read_bytes - self._usage.all_read_bytes)
        only_polls = cpu_s < MIN_CPU_SHARE * self._limit_s and read_bytes < MIN_READ_BYTES_PER_S * self._limit_s
        if only_polls and usage.io_bytes == self._usage.io_bytes:
            return False
        self._usage = usage
        return True

    def _withdraw_report(self, site: Site) -> None:
        if self._reported_work is not None:
            _send(site, self._reported_work, "hang", HangReport())
        self._reported_work = None

    def _on_hang(self, site: Site, work: int) -> bool:
        self._program.dump_stacks()
        name = self._program.study.name
        finding = f"neither computed nor read a file for {self._limit_s:.0f} s"
        stacks = f"the stacks of its threads are in {self._log_path}"

        restarts = self._program.may_restart and self.restarted_work != work
        if restarts:
            self.restarted_work = work
            text = f"the program of {name} hung, and was restarted: it {finding}; {stacks}"
            _send(site, work, "steps", StepsReport(steps=0))
            # Unlike the report, the notice outlasts the work.
            notice = f"it hung, and was restarted. {WAITING_ADVICE}; {stacks}"
            _send(site, work, "notices", NoticesReport({"hung": notice}))
        else:
            self._reported_work = work
            self.hangs_again = self._program.may_restart
            reason = "it was already restarted for this work"
            if not self._program.may_restart:
                reason = "trainer.restart_hung is false"
            text = f"the program of {name} hangs or waits: it has {finding}. It is not restarted, as {reason}; {stacks}"

        log.warning("%s", text)
        _send(site, work, "hang", HangReport(text))
        return restarts


def _send(site: Site, work: int, route: str, report: msgspec.Struct) -> None:
    with contextlib.suppress(OperatorError):  # the work has ended, or the node is down
        site.ask("PUT", f"/v1/work/{work}/{route}", msgspec.json.encode(report))
