"""When the trainer takes a program for hung, with the node's real record of its advances, on virtual time."""

import itertools
import json
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from appliance.common.errors import OperatorError
from appliance.node.api.program_advances import ProgramAdvances
from appliance.protocol.model_metadata import TRAINING_ROUND
from appliance.protocol.settings import Rounds
from appliance.protocol.study import Study
from appliance.site.work_orders import SiteInfo
from appliance.trainer.loading.workspace import CHECKPOINT_DIR
from appliance.trainer.programs.bootstrap import start_up_marker, wait_marker
from appliance.trainer.programs.hangs import MAX_START_UP_S, HangWatch
from appliance.trainer.programs.preparation_watch import PreparationWatch

STUDY = Study("s", rounds=Rounds(deadline_s=600.0))
HOUR = 3600
FOREVER = 10**9
STEPS = ["step", 1] * 3
"""A round is a list of seconds without an advance, of steps, and optionally of the moment of its submission."""


class Site:
    """A node and its trainer. Each run has a new watch, so only the trainer's directory connects two runs.

    Attributes:
        restarts: the round and the gap of each restart.
    """

    def __init__(self, directory, *, may_restart=True):
        self.directory = directory
        self.program = Mock(study=STUDY, scratch=directory, may_restart=may_restart)
        self.advances = ProgramAdvances()
        self.info = SiteInfo(work=1)
        self.now = 0
        self.restarts = []
        self.reports = []

    def ask(self, _method, path, body):
        self.reports.append((path.rpartition("/")[2], json.loads(body)))

    @property
    def hang_reports(self):
        return [(bool(body["text"]), body["stalled_s"]) for route, body in self.reports if route == "hang"]

    def start(self):
        self.caller = object()
        self.watch = HangWatch(self.program, self.directory, self.info, self.now)

    def look(self):
        self.info = replace(self.info, latest_advance=self.advances.latest)
        return self.watch.must_restart(self, self.info, self.now)

    def wait(self, seconds):
        """Return after how many seconds the program is restarted; None if it is not, within ten hours."""
        for elapsed_s in range(1, min(seconds, 10 * HOUR) + 1):
            self.now += 1
            if self.look():
                return elapsed_s
        return None

    def attempt(self, number, events):
        order = Mock(number=number, study=STUDY, kind=TRAINING_ROUND, study_round=number)
        self.advances.on_claimed(order, self.caller)
        self.info = replace(self.info, work=number, claims=self.info.claims + 1)
        self.advances.on_progress(number, 0.0, order)
        self.look()
        for event in events if "submit" in events else [*events, "submit"]:
            if isinstance(event, str):
                self.advances.add(number, order, has_trained=event == "step")
                self.look()
            elif gap_s := self.wait(event):
                self.restarts.append((number, gap_s))
                return False
        return True

    def run(self, *rounds, retry=None, starts_each_round=False):
        """After a restart, a round is repeated, with the events of ``retry`` if there are any."""
        self.start()
        for number, events in enumerate(rounds, start=1):
            if starts_each_round:
                self.start()
            if not self.attempt(number, events):
                self.start()
                assert self.attempt(number, retry or events)
        return self.restarts


@pytest.fixture
def site(tmp_path):
    return Site(tmp_path)


@pytest.mark.parametrize(
    "rounds",
    [
        [[HOUR, *STEPS], STEPS, STEPS],
        [[HOUR, "step", HOUR, "step"]] * 3,
        [[HOUR]] * 3,
        [[300, *STEPS]] * 4,
        [[*STEPS, 500]] * 4,
        [[*STEPS, "submit", 500]] * 4,
        [[*STEPS, seconds] for seconds in (150, 400, 1000, 30, 3000)],
    ],
    ids=["compiles", "long steps", "no advances", "waits first", "waits last", "waits after submit", "waits longer"],
)
def test_honest_program_is_never_restarted(site, rounds):
    assert site.run(*rounds) == []
    assert not any(is_fault for is_fault, _ in site.hang_reports)


@pytest.mark.parametrize("starts_each_round", [False, True])
@pytest.mark.parametrize(
    "rounds",
    [
        [[*STEPS, 900]] * 3,
        [[*STEPS, "submit", 900]] * 3,
        [[2 * HOUR, *STEPS]] * 3,
        [[2 * HOUR]] * 2,
        [[*STEPS, seconds] for seconds in (700, 6000, 700)],
        [STEPS, STEPS, [300, *STEPS], STEPS, STEPS, [300, *STEPS]],
    ],
    ids=["waits last", "waits after submit", "waits first", "no advances", "varies", "waits in some rounds"],
)
def test_program_that_waits_beyond_its_limit_is_restarted_at_most_once(site, rounds, starts_each_round):
    assert len(site.run(*rounds, starts_each_round=starts_each_round)) <= 1


@pytest.mark.parametrize(
    ("rounds", "expected"),
    [
        ([[FOREVER]], (1, 6000)),
        ([[*STEPS, FOREVER]], (1, 599)),
        ([STEPS, [FOREVER]], (2, 200)),
        ([[HOUR, *STEPS], STEPS, [FOREVER]], (3, 200)),
        ([[100], [100], [FOREVER]], (3, 400)),
    ],
    ids=["at once", "first round", "second round", "after compiling", "no advances"],
)
def test_program_that_stops_advancing_is_restarted(site, rounds, expected):
    assert site.run(*rounds, retry=STEPS) == [expected]
    site.program.dump_stacks.assert_called_once()


def test_round_counts_although_the_trainer_has_not_seen_it(site):
    site.start()
    order = Mock(number=1, study=STUDY, kind=TRAINING_ROUND, study_round=1)
    site.advances.on_claimed(order, site.caller)
    site.advances.add(1, order)
    site.attempt(2, [FOREVER])
    assert site.restarts == [(2, 200)]


def test_each_round_may_have_a_restart_for_a_real_hang(site):
    assert site.run(STEPS, [FOREVER], [FOREVER], retry=STEPS) == [(2, 200), (3, 200)]


def test_hang_at_the_same_place_is_shown_until_the_program_continues(site):
    assert len(site.run([*STEPS, 5000])) == 1
    assert site.hang_reports[-3:] == [(False, 200), (True, 600), (False, 0)]


def test_hang_is_only_reported_if_the_site_forbids_restarts(tmp_path):
    site = Site(tmp_path, may_restart=False)
    assert site.run(STEPS, [300]) == []
    assert site.hang_reports == [(True, 200), (False, 0)]


def test_restart_that_cannot_be_recorded_is_omitted(site):
    site.start()
    (site.directory / CHECKPOINT_DIR).touch()
    assert site.attempt(1, [*STEPS, 5000])


def test_new_work_and_heartbeats_and_other_studies_are_no_advances(site):
    site.run(STEPS, STEPS)
    other = Mock(study=Study("other"))
    for number in itertools.count(100):
        site.info = replace(site.info, work=number, claims=number)
        site.advances.on_progress(2, 0.0, None)
        site.advances.add(number, other)
        if site.wait(10) or number == 200:
            break
    assert number == 119


def test_wait_for_the_server_app_is_no_gap(site):
    site.run(STEPS, STEPS)
    wait_marker(site.directory).touch()
    assert site.wait(1000) is None
    assert not site.reports


@pytest.mark.parametrize("is_client_app", [False, True])
def test_start_up_advances_the_work_for_a_limited_time(site, is_client_app):
    site.start()
    if is_client_app:
        site.info = replace(site.info, claims=1)
        start_up_marker(site.directory).touch()
    assert site.wait(HOUR) is None
    assert [route for route, _ in site.reports].count("steps") == MAX_START_UP_S - 1


def personal_gap_until_restart(site, gaps):
    for advance, gap_s in enumerate(gaps):
        for elapsed_s in range(gap_s):
            site.now += 1
            if site.watch.must_restart_without_work(advance, site.now):
                return elapsed_s
    return None


def test_personal_epochs_keep_the_limit_of_the_rounds(site):
    site.run([*STEPS, 500], [*STEPS, 500])
    assert personal_gap_until_restart(site, [500, 1, 400, HOUR]) == 2004


def test_personal_epochs_are_restarted_once_and_then_show_their_gap(site):
    site.run(STEPS, STEPS)
    assert personal_gap_until_restart(site, [1, HOUR]) == 200
    site.start()
    assert personal_gap_until_restart(site, [1, 3 * HOUR]) is None
    assert site.watch.stalled_s == 3 * HOUR - 1


@pytest.mark.parametrize(("advances_until_s", "fails_at_s"), [(0, 541), (1000, 1541), (9000, 3011)])
def test_preparation_lasts_only_while_it_advances(advances_until_s, fails_at_s):
    watch = PreparationWatch(Rounds(deadline_s=10.0, max_training_s=3000.0), now=0)
    for now in range(fails_at_s - 1):
        watch.check(min(now, advances_until_s), now)
    with pytest.raises(OperatorError):
        watch.check(min(fails_at_s, advances_until_s), fails_at_s)
