"""When the trainer takes a program for hung."""

import json
import subprocess
import sys
from pathlib import Path
from unittest.mock import Mock

import pytest

from appliance.common.errors import OperatorError
from appliance.protocol.settings import Rounds
from appliance.protocol.study import Study
from appliance.site.work_orders import SiteInfo
from appliance.trainer.programs.bootstrap import start_up_marker, wait_marker
from appliance.trainer.programs.hangs import MAX_START_UP_S, HangWatch
from appliance.trainer.programs.preparation_watch import PreparationWatch
from appliance.trainer.programs.process_usage import Usage, measure_usage


class Run:
    """One run of a program, whose usage is a function of the time."""

    def __init__(self, scratch, usage=lambda _: Usage(), *, deadline_s=600.0, may_restart=True, restarted_work=None):
        study = Study("s", rounds=Rounds(deadline_s=deadline_s))
        self.now = 0
        self.program = Mock(study=study, scratch=scratch, may_restart=may_restart, usage=lambda: usage(self.now))
        self.reports = []
        self.watch = HangWatch(self.program, Path("log"), SiteInfo(work=1), restarted_work, self.now)

    def ask(self, _method, path, body):
        self.reports.append((self.now, path.rpartition("/")[2], json.loads(body)))

    def restarts_at(self, until_s, info=lambda _: SiteInfo(work=1, claims=1)):
        while self.now < until_s:
            self.now += 1
            if self.watch.must_restart(self, info(self.now), self.now):
                return self.now
        return None


@pytest.mark.parametrize(("deadline_s", "expected_s"), [(1, 3), (12, 4), (600, 200), (86400, 300)])
def test_program_that_only_polls_is_restarted(tmp_path, deadline_s, expected_s):
    run = Run(tmp_path, lambda now: Usage(cpu_s=now * 0.01, all_read_bytes=now * 1000), deadline_s=deadline_s)
    assert run.restarts_at(400) == expected_s
    run.program.dump_stacks.assert_called_once()


@pytest.mark.parametrize(
    "usage",
    [
        lambda now: Usage(cpu_s=now * 0.05),
        lambda now: Usage(io_bytes=now // 100),
        lambda now: Usage(all_read_bytes=now * 50_000),
    ],
)
def test_program_that_computes_or_reads_slowly_is_left_alone_but_does_not_advance(tmp_path, usage):
    run = Run(tmp_path, usage)
    assert run.restarts_at(450) is None
    assert not run.reports


def test_idle_program_is_left_alone_while_it_advances_or_waits_for_the_server_app(tmp_path):
    run = Run(tmp_path, deadline_s=12)
    assert run.restarts_at(20, lambda now: SiteInfo(work=1, claims=1, advances=now // 3)) is None
    wait_marker(tmp_path).touch()
    assert run.restarts_at(40) is None
    assert not run.reports


@pytest.mark.parametrize("options", [{"may_restart": False}, {"restarted_work": 1}])
def test_hang_is_only_reported_until_the_program_continues(tmp_path, options):
    run = Run(tmp_path, lambda now: Usage(cpu_s=max(0, now - 20)), deadline_s=12, **options)
    assert run.restarts_at(30) is None
    assert [(at, route, bool(body["text"])) for at, route, body in run.reports] == [
        (4, "hang", True),
        (21, "hang", False),
    ]


@pytest.mark.parametrize("is_client_app", [False, True])
def test_start_up_advances_the_work_for_a_limited_time(tmp_path, is_client_app):
    if is_client_app:
        start_up_marker(tmp_path).touch()
    run = Run(tmp_path, lambda now: Usage(cpu_s=now))
    for run.now in (10, MAX_START_UP_S - 10, MAX_START_UP_S + 10):
        run.watch.must_restart(run, SiteInfo(work=1, claims=int(is_client_app)), run.now)
    assert [at for at, _, _ in run.reports] == [10, MAX_START_UP_S - 10]


@pytest.mark.parametrize(("options", "hangs_again"), [({"may_restart": False}, False), ({"restarted_work": 1}, True)])
def test_polling_never_adds_up_to_work(tmp_path, options, hangs_again):
    run = Run(tmp_path, lambda now: Usage(cpu_s=now * 0.01, all_read_bytes=now * 5000), deadline_s=12, **options)
    run.restarts_at(60)
    assert len(run.reports) == 1
    assert run.watch.hangs_again == hangs_again


MONITORED = """
import sys, threading
def monitor():
    for _ in sys.stdin:
        print(len(open("/proc/meminfo").read()), flush=True)
threading.Thread(target=monitor).start()
"""


def test_background_thread_that_reads_proc_does_no_io():
    command = [sys.executable, "-ISc", MONITORED]
    usages = []
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0) as process:
        for _ in range(2):
            process.stdin.write(b"\n")
            process.stdout.readline()
            usages.append(measure_usage([process.pid]))
    before, after = usages
    assert after.io_bytes == before.io_bytes
    assert after.all_read_bytes > before.all_read_bytes


@pytest.mark.parametrize(
    ("advances_until_s", "hangs_again", "fails_at_s"),
    [(0, False, 541), (1000, False, 1541), (9000, False, 3011), (0, True, 1)],
)
def test_preparation_lasts_only_while_it_advances(advances_until_s, hangs_again, fails_at_s):
    watch = PreparationWatch(Rounds(deadline_s=10.0, max_training_s=3000.0), now=0)
    for now in range(fails_at_s - 1):
        watch.check(min(now, advances_until_s), now, hangs_again=False)
    with pytest.raises(OperatorError):
        watch.check(min(fails_at_s, advances_until_s), fails_at_s, hangs_again=hangs_again)


@pytest.mark.parametrize(
    ("usage", "advance", "expected_s"),
    [
        (lambda _: Usage(), lambda now: now // 100, None),
        (lambda _: Usage(), lambda _: 0, 210),
        (lambda now: Usage(cpu_s=now), lambda now: now // 1500, None),
        (lambda now: Usage(cpu_s=now), lambda _: 0, MAX_START_UP_S + 10),
    ],
)
def test_personal_epochs_last_for_as_long_as_they_advance(tmp_path, usage, advance, expected_s):
    run = Run(tmp_path, usage)
    hung_at = None
    while hung_at is None and run.now < 3 * MAX_START_UP_S:
        run.now += 1
        if run.watch.hangs_without_work(advance(run.now), run.now):
            hung_at = run.now
    assert hung_at == expected_s
